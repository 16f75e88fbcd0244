"""The settings of the ring protocol."""

from __future__ import annotations

import dataclasses

from reknit.checkpoint.policy import CheckpointSchedule


@dataclasses.dataclass(frozen=True, slots=True)
class Config:
    """The settings of one worker's ring protocol, which do not change during a run.

    Attributes:
        slots: The number of micro-batches per step, across all workers.
        block_size: The number of slots per block of the canonical sum.
        min_nodes: The number of nodes below which training cannot continue.
        verify_weights: Workers compare digests of their weights and of recomputed gradients.
        exact_gradients: Healthy workers compute bitwise identical gradients, so a mismatch is a
            fault.
        alone: The job cannot have other workers.
        checkpoints: None if the run has no checkpoints.
        grace: Seconds from the request to leave until the worker is killed.
    """

    run: str
    worker: str
    node: str
    slots: int
    block_size: int = 1
    min_nodes: int = 1
    verify_weights: bool = True
    exact_gradients: bool = True
    alone: bool = False
    checkpoints: CheckpointSchedule | None = None
    grace: float = 0.0
