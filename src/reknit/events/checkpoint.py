"""Checkpoints: asked for, written, committed, restored, deleted."""

from __future__ import annotations

from .common import Event


class CheckpointRequested(Event, frozen=True, tag="checkpoint.requested"):
    """The service asks for a checkpoint; the ring agrees on the step."""

    checkpoint: str  # id, unique in the job
    at_step: int = 0  # not before this many committed steps
    reason: str = ""
    reassigned: dict[str, tuple[int, ...]] = {}
    """Worker -> chunk numbers, when a writer was lost: same id, only these chunks."""
    final: bool = False  # The workers are about to stop or leave, and wait for this checkpoint.


class CheckpointWritten(Event, frozen=True, tag="checkpoint.written"):
    """One file of a checkpoint is durable: fsynced with its directory, or in the object store."""

    checkpoint: str
    step: int  # steps committed in this state: the next step to run
    worker: str
    file: str  # name inside the checkpoint's directory
    chunk: int  # number of the chunk, -1 for the index
    chunks: int  # how many chunks the state has in all
    bytes: int
    hash: str  # xxh3-128, hex
    generation: int = 0
    chain: int = 0
    seconds: float = 0.0
    writers: tuple[str, ...] = ()
    """Who holds a copy of this state, in ring order: `checkpoint.manifest.assign` among them says who writes what."""
    finite: bool = True  # said of the whole state by who writes the index: False: a weight is NaN or Inf
    cost: float = 0.0  # seconds that it took from the training here: of the main thread, and of processor time
    waits: bool = False  # True: only on the disk of the worker's node so far; told again once the object store has it
    layout: int = 0  # digest of where the tensors lie in the writer's copy: the files of two fit only if it is equal


class CheckpointHeld(Event, frozen=True, tag="checkpoint.held"):
    """A worker that has no file to write holds a copy of the state: it can take over from one that dies."""

    checkpoint: str
    step: int  # steps committed in this state: the next step to run
    worker: str
    chunks: int  # how many chunks the state has in all
    generation: int = 0
    chain: int = 0
    writers: tuple[str, ...] = ()  # who holds a copy of this state, in ring order


class CheckpointCommitted(Event, frozen=True, tag="checkpoint.committed"):
    """The manifest is durable: from now on this checkpoint exists."""

    checkpoint: str
    step: int
    path: str
    bytes: int
    seconds: float
    parent: str = ""


class CheckpointFailed(Event, frozen=True, tag="checkpoint.failed"):
    """A checkpoint was given up; the one before it is untouched."""

    checkpoint: str
    reason: str
    step: int = -1
    worker: str = ""
    superseded: bool = False  # The job stops before the requested step, so the final checkpoint replaces this one.


class CheckpointRestored(Event, frozen=True, tag="checkpoint.restored"):
    """A run without any live state begins from a checkpoint; `checkpoint` is empty: from step 0, or from memory."""

    run: str
    checkpoint: str
    step: int
    worker: str
    generation: int
    chain: int = 0
    skipped: tuple[str, ...] = ()  # newer checkpoints that did not verify, each with the reason
    counted: int = -1
    """Steps in the checkpoint as the run that wrote it counted them, if its batches were of another size; else -1."""
    memory: bool = False  # no checkpoint: it is what a worker, or its node's memory, still held


class CheckpointDeleted(Event, frozen=True, tag="checkpoint.deleted"):
    """Retention removed a checkpoint of this job."""

    checkpoint: str
    reason: str = ""


class TrainerSaveProgress(Event, frozen=True, tag="checkpoint.trainer_save"):
    """A worker has started or finished writing a checkpoint of a transformers or Lightning Trainer."""

    run: str
    save: str  # The ID of the save, which is the same in all workers.
    step: int  # The number of committed steps in the saved state.
    worker: str
    generation: int
    finished: bool = False
