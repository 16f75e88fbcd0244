"""Shared code of the benchmarks: test jobs, the systems under comparison, fault injection and statistics."""
