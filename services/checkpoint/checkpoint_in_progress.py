"""One checkpoint that is being made: what is known of its files and writers. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from reknit.checkpoint.manifest import StoredFile
from reknit.events import CheckpointHeld, CheckpointWritten


@dataclasses.dataclass(frozen=True, slots=True)
class Flight:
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


def without(flight: Flight | None, gone: set[str], members: Mapping[str, int]) -> Flight | None:
    """Note who of a checkpoint's writers left the world."""
    if flight is None:
        return None
    # before the first file nobody knows who has the copy: a worker that is back by then may be one of them
    before = flight.gone if flight.writers else flight.gone - members.keys()
    return dataclasses.replace(flight, gone=before | gone)


def contradiction(flight: Flight, event: CheckpointWritten | CheckpointHeld) -> str:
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
