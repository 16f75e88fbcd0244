"""The settings of the ring protocol."""

from __future__ import annotations

import dataclasses

from reknit.checkpoint.policy import CheckpointSchedule


@dataclasses.dataclass(frozen=True, slots=True)
class Config:
    """The settings of one worker's ring protocol, which do not change during a run."""

    run: str
    worker: str
    node: str
    slots: int
    block_size: int = 1  # The number of slots per block of the canonical sum.
    min_nodes: int = 1
    verify_weights: bool = True
    # Healthy workers compute bitwise identical gradients, so a mismatch is a fault.
    exact_gradients: bool = True
    alone: bool = False  # The job cannot have other workers.
    checkpoints: CheckpointSchedule | None = None  # None if the run has no checkpoints.
    grace: float = 0.0  # Seconds from the request to leave until the worker is killed.
