"""Checkpoints in the ring mode training loop.

This package copies the state at step boundaries for checkpoints, memory snapshots and joining workers, commits
checkpoints while the broker is unreachable, and restores the state from which a run starts.
"""
