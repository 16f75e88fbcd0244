"""Sums the gradients and merges the module buffers of a step, and accumulates several steps."""
