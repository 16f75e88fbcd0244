"""A checkpoint that is being written: its files and writers, the missing chunks, and their reassignment."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

from reknit.checkpoint.manifest import INDEX_NUMBER, StoredFile, assign, file_numbers
from reknit.events import CheckpointHeld, CheckpointWritten
from reknit.runtime.formatting import some

PATIENCE = 60.0  # seconds without a new file until a checkpoint is given up
PATIENCE_UPLOAD = 600.0
"""The same where they go to an object store: the workers say it themselves if that is away, and a line may be slow."""
PATIENCE_AFTER_END = 15.0  # the same once the run is finished: its workers only write what they had begun


@dataclasses.dataclass(frozen=True, slots=True)
class PendingCheckpoint:
    """A checkpoint that was asked for and is not committed yet."""

    checkpoint: str  # its id
    at_step: int = 0  # not before this many committed steps
    reason: str = ""  # why it was asked for
    final: bool = False  # The workers are about to stop or leave, and wait for this checkpoint.
    trace: str = ""  # traceparent of the request
    # began_at, moved_at: when it was asked for, and when something of it was heard last (own clock, seconds).
    began_at: float = 0.0
    moved_at: float = 0.0
    step: int = -1  # steps committed in it; -1 until the first file is written
    chunks: int = 0  # how many chunks it has
    # chain, generation, layout: what the first file said.
    chain: int = 0
    generation: int = 0
    layout: int = 0
    writers: tuple[str, ...] = ()  # who holds a copy of the state, in ring order
    owners: Mapping[int, str] = dataclasses.field(default_factory=dict)  # file number -> who shall write it
    files: Mapping[int, StoredFile] = dataclasses.field(default_factory=dict)  # file number -> what is durable
    waits: Mapping[int, StoredFile] = dataclasses.field(default_factory=dict)
    """The same of files that are on their node's disk, and on their way to the object store."""
    gone: frozenset[str] = frozenset()  # workers that left the world or ended since
    finite: bool = True  # no weight in it is NaN or Inf, as far as is told
    costs: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """Worker -> seconds that it took from the training there."""
    fault: str = ""  # why it cannot become a checkpoint, in words; empty if it can


def without(flight: PendingCheckpoint | None, gone: set[str], members: Mapping[str, int]) -> PendingCheckpoint | None:
    """Note who of a checkpoint's writers left the world."""
    if flight is None:
        return None
    # before the first file nobody knows who has the copy: a worker that is back by then may be one of them
    before = flight.gone if flight.writers else flight.gone - members.keys()
    return dataclasses.replace(flight, gone=before | gone)


def contradiction(flight: PendingCheckpoint, event: CheckpointWritten | CheckpointHeld) -> str:
    """Say how a writer's state differs from that of the others, empty if it does not."""
    said = (event.step, event.chunks, event.chain)
    if said != (flight.step, flight.chunks, flight.chain):
        return (
            f"{event.worker} holds step {event.step}, chain {event.chain:016x}, {event.chunks} chunks; "
            f"others step {flight.step}, chain {flight.chain:016x}, {flight.chunks} chunks"
        )
    if isinstance(event, CheckpointWritten) and event.layout != flight.layout:
        return (
            f"the state of {event.worker} has tensors of other sizes than that of others: keep what only one worker "
            "has out of what is tracked, and out of tables that were there before the training"
        )
    return ""


def missing(flight: PendingCheckpoint) -> tuple[int, ...]:
    """Return the numbers of the files that are not there yet; empty before the first one told how many there are."""
    if flight.step < 0:
        return ()
    return tuple(number for number in file_numbers(flight.chunks) if number not in flight.files)


def complete(flight: PendingCheckpoint) -> bool:
    """True when every file is durable."""
    return flight.step >= 0 and not missing(flight)


def on_disk(flight: PendingCheckpoint) -> bool:
    """True when every file is on its node's disk, whether the object store has it or not."""
    return flight.step >= 0 and len(flight.waits) == len(file_numbers(flight.chunks))


def covered(flight: PendingCheckpoint, step: int) -> bool:
    """True when the ledger has every step that this state has seen.

    Should all workers be lost, a run goes on from this state: a step that is in its weights and not in the ledger could
    never be proved to have been taken once.
    """
    return step >= flight.step


def orphans(flight: PendingCheckpoint) -> tuple[int, ...]:
    """Return the numbers of missing files whose writer is gone."""
    return tuple(number for number in missing(flight) if flight.owners.get(number, "") in flight.gone)


def reassign(flight: PendingCheckpoint) -> dict[str, tuple[int, ...]]:
    """Share the orphaned files among those who still hold a copy; empty if nobody does."""
    left = [worker for worker in flight.writers if worker not in flight.gone]
    if not left:
        return {}
    return {worker: numbers for worker, numbers in assign(orphans(flight), left).items() if numbers}


def missing_in_words(flight: PendingCheckpoint) -> str:
    """Return what is missing and who owes it, for people."""
    if flight.step < 0:
        return "no worker has written anything"
    owed: dict[str, list[int]] = {}
    for number in missing(flight):
        owed.setdefault(flight.owners.get(number, "?"), []).append(number)
    return "missing: " + "; ".join(f"{_numbers(numbers)} of {worker}" for worker, numbers in owed.items())


def _numbers(numbers: Sequence[int]) -> str:
    chunks = [str(number) for number in numbers if number != INDEX_NUMBER]
    parts = ["the index"] if INDEX_NUMBER in numbers else []
    if chunks:
        parts.append(f"chunk{'s' * (len(chunks) > 1)} {some(chunks, 4)}")
    return " and ".join(parts)
