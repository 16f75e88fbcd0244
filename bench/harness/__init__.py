"""What the benchmarks share: jobs, peer systems, injected faults and statistics."""
