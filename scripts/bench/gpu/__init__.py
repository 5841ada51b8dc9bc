"""The checks and benchmarks of gpu_check.py, and the record that they write."""
