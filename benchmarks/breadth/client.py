"""The sending process: `python -m benchmarks.breadth.client WORKER_PID SERVER_PID [CASE...]`.

It prints the figures of each case for one item, as JSON.
"""

import json
import sys

from benchmarks.breadth.cases import CASES, Case
from benchmarks.breadth.meter import Meter

#: A case is also measured with this many times fewer items, to see whether its cost is linear.
_SMALL_DIVISOR = 5
_WARM_UP_COUNT = 2


def measure_case(case: Case, meter: Meter) -> dict[str, float]:
    """Return the CPU time and the requests for each item, and the CPU time in a smaller run."""
    case.run(meter, _WARM_UP_COUNT)
    small_count = case.count // _SMALL_DIVISOR
    case.run(meter, small_count)
    small_ms = meter.figures["ms"] / small_count
    case.run(meter, case.count)
    return {name: value / case.count for name, value in meter.figures.items()} | {"small_ms": small_ms}


def main(worker_pid: str, server_pid: str, *names: str) -> None:
    """Measure a plain task and the named cases, or all of them."""
    unknown = set(names) - set(CASES)
    if unknown:
        sys.exit(f"There is no case {min(unknown)}. The cases are: {', '.join(CASES)}.")
    meter = Meter(int(worker_pid), int(server_pid))
    CASES["plain"].run(meter, 0)
    chosen = [case for name, case in CASES.items() if name == "plain" or name in names or not names]
    figures = {}
    for case in chosen:
        figures[case.heading] = measure_case(case, meter)
        print(f"  {case.heading}: {figures[case.heading]['ms']:.2f} ms", file=sys.stderr)
    print(json.dumps(figures))


if __name__ == "__main__":
    main(*sys.argv[1:])
