"""`python -m benchmarks.autoscale`: simulate every day under every rule, and write figures and drawings."""

import argparse
import json
import statistics
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.autoscale.arrivals import DAYS
from benchmarks.autoscale.drawing import draw_slots_and_backlog
from benchmarks.autoscale.rules import create_scaling_rules
from benchmarks.autoscale.simulation import SimulationResult, simulate
from benchmarks.harness.processes import ROOT

# The hours to plot for each workload. Plotting the full duration would hide the detail.
_DRAWN_HOURS = {"steady": 0.5, "bursty": 2.0, "daily": 24.0, "patient": 4.0}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--seeds", type=int, default=5, help="the number of runs of each workload, with different arrivals"
    )
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "autoscale")
    parser.add_argument("--only", help="one day; writes no result file")
    options = parser.parse_args()
    options.output.mkdir(parents=True, exist_ok=True)
    written: dict[str, dict[str, dict[str, float]]] = {}
    stem = f"{datetime.now(UTC):%Y-%m-%d-%H%M}-autoscale"
    for day in (item for item in DAYS if options.only in (None, item.name)):
        first: dict[str, SimulationResult] = {}
        written[day.name] = {}
        print(f"\n{day.name}: {day.says}\n")
        print("| rule | late | p99 wait | slot-hours | changes | turns |")
        print("|---|---|---|---|---|---|")
        for name in create_scaling_rules(day):
            runs = [simulate(day, create_scaling_rules(day)[name], seed) for seed in range(options.seeds)]
            first[name] = runs[0]
            figures = [item.figures() for item in runs]
            median = {key: statistics.median(item[key] for item in figures) for key in figures[0]}
            written[day.name][name] = median
            print(
                f"| {name} | {median['late_percent']:.2f}% | {median['wait_p99_s']:.1f} s | {median['slot_hours']:.1f}"
                f" | {median['changes']:g} | {median['turns']:g} |"
            )
        if options.only:
            continue
        plotted = {name: item for name, item in first.items() if not name.startswith("fixed")}
        (options.output / f"{stem}-{day.name}.svg").write_text(
            draw_slots_and_backlog(day, plotted, _DRAWN_HOURS[day.name])
        )
    if options.only:
        return
    results = {"seeds": options.seeds, "days": {day.name: day.says for day in DAYS}, "medians": written}
    (options.output / f"{stem}.json").write_text(json.dumps(results, indent=2) + "\n")


if __name__ == "__main__":
    main()
