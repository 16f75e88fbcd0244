"""Events that track a checkpoint from its request to its deletion."""

from __future__ import annotations

from .common import Event


class CheckpointRequested(Event, frozen=True, tag="checkpoint.requested"):
    """The checkpoint service requested a checkpoint. The workers agree among themselves on the step to save."""

    checkpoint: str  # Checkpoint ID, unique within the job.
    at_step: int = 0  # Minimum number of committed steps that the checkpoint must contain.
    reason: str = ""
    final: bool = False  # The workers are about to stop or leave, and wait for this checkpoint.


class CheckpointWritten(Event, frozen=True, tag="checkpoint.written"):
    """A worker has written one checkpoint file, either to disk (with fsync) or to the object store."""

    checkpoint: str
    step: int  # Number of committed steps in the saved state, which is also the next step to run.
    worker: str
    file: str  # File name within the checkpoint directory.
    chunk: int  # Chunk number, or -1 for the index file.
    chunks: int  # Total number of chunks in the checkpoint.
    bytes: int
    hash: str  # Hexadecimal XXH3-128 hash of the file.
    generation: int = 0
    chain: int = 0
    seconds: float = 0.0
    writers: tuple[str, ...] = ()
    """The workers among which the files of the checkpoint are divided, in ring order."""
    finite: bool = True  # False in one of a writer's reports if any of its files has a weight that is NaN or Inf.
    cost: float = 0.0  # Seconds of training time that the write cost this worker (main thread and CPU time).
    waits: bool = False  # True if the file is only on the node's disk. The event is repeated after the upload.
    layout: int = 0  # Digest of the writer's tensor layout, which must be equal for all files of a checkpoint.


class CheckpointHeld(Event, frozen=True, tag="checkpoint.held"):
    """Reports that the workers have taken a checkpoint, and that this worker was assigned none of its files.

    The service needs this event to notice the loss of a writer that has not reported any file.
    """

    checkpoint: str
    step: int  # Number of committed steps in the saved state, which is also the next step to run.
    worker: str
    chunks: int  # Total number of chunks in the checkpoint.
    generation: int = 0
    chain: int = 0
    writers: tuple[str, ...] = ()  # The workers among which the files are divided, in ring order.


class CheckpointCommitted(Event, frozen=True, tag="checkpoint.committed"):
    """A checkpoint is complete: its manifest is stored durably, and a run can resume from it."""

    checkpoint: str  # Checkpoint ID, unique within the job.
    step: int  # Number of committed steps in the saved state, which is also the next step to run.
    path: str  # Path or object store URL of the checkpoint's directory.
    bytes: int  # Total size of the checkpoint's files in bytes.
    seconds: float  # Time taken to write the checkpoint, or 0 if the service found it already complete in storage.
    parent: str = ""  # ID of the preceding checkpoint, or empty if there is none.
    finite: bool = True  # False if any weight is NaN or Inf.


class CheckpointFailed(Event, frozen=True, tag="checkpoint.failed"):
    """A checkpoint was aborted. Earlier checkpoints are not affected."""

    checkpoint: str
    reason: str
    step: int = -1
    worker: str = ""
    superseded: bool = False  # The job has stopped or resumed before any worker reported on this checkpoint.
    lost: tuple[str, ...] = ()  # The writers that were lost, if that is why the checkpoint failed.
    unshared: bool = False  # The committer cannot see the written files, and the run has no earlier checkpoint.


class CheckpointRestored(Event, frozen=True, tag="checkpoint.restored"):
    """Reports that a run loaded its initial training state because no running worker could provide it.

    If `checkpoint` is empty, the run started from step 0 or from an in-memory snapshot.
    """

    run: str
    checkpoint: str
    step: int
    worker: str
    generation: int
    chain: int = 0
    skipped: tuple[str, ...] = ()  # Newer checkpoints that failed verification, each with the reason.
    counted: int = -1
    """The checkpoint's original step count if it was written with a different batch size, and -1 otherwise."""
    memory: bool = False  # True if the state came from a worker's or node's memory instead of a checkpoint.
    verified_steps: int = 0  # The number of steps, from step 0 on, whose sample use the checkpoint records as verified.


class CheckpointDeleted(Event, frozen=True, tag="checkpoint.deleted"):
    """The retention policy deleted one of the job's checkpoints."""

    checkpoint: str
    reason: str = ""
