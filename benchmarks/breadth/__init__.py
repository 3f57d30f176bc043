"""The cost of each feature, as a multiple of a plain task's. `python -m benchmarks.breadth` measures it."""
