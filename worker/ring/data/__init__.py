"""Turns datasets, loaders and streams into micro-batches that are the same on every worker.

A micro-batch is determined by the seed, the step and its slot (its index within the step).
``inputs`` selects the source of micro-batches. The package also has the digests with which workers
compare their data.
"""
