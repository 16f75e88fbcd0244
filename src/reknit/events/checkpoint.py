"""Events that track a checkpoint from its request to its deletion."""

from __future__ import annotations

from .common import Event


class CheckpointRequested(Event, frozen=True, tag="checkpoint.requested"):
    """A user requested a checkpoint. The workers agree among themselves on the step to save."""

    at_step: int  # Minimum number of committed steps that the checkpoint must contain.
    reason: str = ""


class CheckpointCommitted(Event, frozen=True, tag="checkpoint.committed"):
    """A checkpoint is complete: its manifest is stored durably, and a run can resume from it."""

    checkpoint: str  # Checkpoint ID, unique within the job.
    step: int  # Number of committed steps in the saved state, which is also the next step to run.
    path: str  # Path or object store URL of the checkpoint's directory.
    bytes: int  # Total size of the checkpoint's files in bytes.
    seconds: float  # Time taken to write the checkpoint.
    parent: str = ""  # ID of the preceding checkpoint, or empty if there is none.
    finite: bool = True  # False if any weight is NaN or Inf.
    cost: float = 0.0  # Ring mode: the seconds of training time that the copy of the state took.


class CheckpointFailed(Event, frozen=True, tag="checkpoint.failed"):
    """A checkpoint was not saved. Earlier checkpoints are not affected."""

    checkpoint: str
    reason: str
    step: int = -1
    worker: str = ""
    # Ring mode: the nodes do not share the directory, and the run has no earlier checkpoint.
    unshared: bool = False


class CheckpointRestored(Event, frozen=True, tag="checkpoint.restored"):
    """A run loaded its initial training state, because no running worker could provide it.

    If `checkpoint` is empty, the run started from step 0 or from an in-memory snapshot.
    """

    run: str
    checkpoint: str
    step: int
    worker: str
    generation: int
    chain: int = 0
    # Newer checkpoints that failed verification, each with the reason.
    skipped: tuple[str, ...] = ()
    # The checkpoint's original step count if it was written with a different batch size, and -1
    # otherwise.
    counted: int = -1
    # True if the state came from a worker's or node's memory instead of a checkpoint.
    memory: bool = False
    # The number of steps, from step 0 on, whose sample use the checkpoint records as verified.
    verified_steps: int = 0

    @property
    def original_step(self) -> int:
        """The checkpoint's step count in the numbering of the run that wrote it."""
        return self.counted if self.counted >= 0 else self.step


class CheckpointDeleted(Event, frozen=True, tag="checkpoint.deleted"):
    """The retention policy deleted one of the job's checkpoints."""

    checkpoint: str
    reason: str = ""
