"""The benchmarks of table.py. docs/evidence/benchmarks.md describes their method."""
