"""One module per system. Each declares the functions of `bodies` as tasks and has the same interface.

`send_order`, `send_chain`, `send_chord` and `send_flaky` send one unit of work and return a handle.
`read_result(handle)` waits for the unit's result in the way that the system's documentation shows.
A module omits the function for a workload that its system does not support.
"""
