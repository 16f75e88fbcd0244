"""The settings of the ring protocol."""

from __future__ import annotations

import dataclasses

from .checkpoint_timing import CheckpointPolicy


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
    exact_gradients: bool = True  # Healthy workers compute bitwise identical gradients, so a mismatch is a fault.
    alone: bool = False  # The job cannot have other workers.
    checkpoints: CheckpointPolicy = dataclasses.field(default_factory=CheckpointPolicy)
