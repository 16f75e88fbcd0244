"""Turns datasets, loaders and streams into micro-batches that depend only on the seed, the step and the slot.

``inputs`` selects the source of micro-batches. The package also has the digests with which workers compare their data,
and the file cache behind ``reknit.open``.
"""
