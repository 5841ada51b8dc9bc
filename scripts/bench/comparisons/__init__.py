"""The benchmarks of table.py. docs/internals/measurements.md#speed describes their method."""
