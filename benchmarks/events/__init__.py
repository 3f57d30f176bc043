"""Tasks that wait for an event, on one PostgreSQL server. `python -m benchmarks.events` measures them.

Each `with_` module has a task that runs a step, waits for its event and runs another step. Its functions
`start(number)` and `report(number)` send that task and its event.
"""

WAITING = 200
TIMEOUT_S = 3600
