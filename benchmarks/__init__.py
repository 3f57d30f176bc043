"""Benchmarks that compare Celeriac with other task queues in one run on one machine.

A run prints a table and writes its raw measurements as JSON under build/results/. README.md describes the method.
If a worker does not start, or a task is lost or duplicated, the run stops with the worker's log.
"""

import sys
from pathlib import Path

# The benchmarks use the tests' servers and helpers, which import each other from that directory.
sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))

import os

# Like a test, a benchmark can fill a queue before it starts a worker.
os.environ["CELERIAC_ISOLATE"] = "false"
