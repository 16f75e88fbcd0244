"""Turns datasets, loaders and streams into micro-batches that are the same on every worker.

The seed, the step and the slot determine a micro-batch. ``inputs`` selects the kind of `Batches`.
"""
