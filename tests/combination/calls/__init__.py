"""The table of calls: whether each policy applies to each way of calling a task.

`ways` has the rows, `columns` has the columns, and `table` says what each cell must show. `deployment` starts a
project with one task for each cell (`app`), and `driver` calls those tasks and reports what happened.

The project also runs on earlier releases, so everything here uses only Celeriac's public names.
"""
