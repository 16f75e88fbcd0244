"""The training state of a ring worker: the objects that the script has passed to ``ring.track``.

This package serializes that state without pickle, takes snapshots and digests of it, and writes checkpoint chunks.
"""
