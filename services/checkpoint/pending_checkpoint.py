"""Tracks a checkpoint that is being written, and the workers that write its files."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

from reknit.checkpoint.manifest import INDEX_NUMBER, StoredFile, file_numbers
from reknit.events import CheckpointHeld, CheckpointWritten
from reknit.runtime.formatting import format_names

TIMEOUT = 60.0  # Seconds without a new file after which a checkpoint is aborted.
UPLOAD_TIMEOUT = 600.0
"""Replaces `TIMEOUT` once a worker has started to upload a file to an object store, because uploads can be slow."""
TIMEOUT_AFTER_END = 15.0  # The timeout after the run has finished, when workers only complete pending writes.


@dataclasses.dataclass(frozen=True, slots=True)
class PendingCheckpoint:
    """A checkpoint that has been requested but not yet committed."""

    checkpoint: str  # The checkpoint's ID.
    at_step: int = 0  # The minimum number of committed steps that the checkpoint must contain.
    reason: str = ""  # Why the checkpoint was requested.
    final: bool = False  # The workers are about to stop or leave, and wait for this checkpoint.
    trace: str = ""  # Traceparent of the request.
    # Times of the request and of the latest progress, in local monotonic seconds.
    requested_at: float = 0.0
    progressed_at: float = 0.0
    started_at: float = 0.0  # When the workers reached the step of a requested checkpoint.
    step: int = -1  # Number of committed steps in the checkpoint; -1 until the first writer reports.
    chunks: int = 0  # Number of chunks in the checkpoint.
    # The next three fields are taken from the first writer's report.
    chain: int = 0
    generation: int = 0
    layout: int = 0
    writers: tuple[str, ...] = ()  # The workers among which the files are divided, in ring order.
    owners: Mapping[int, str] = dataclasses.field(default_factory=dict)  # The worker assigned to each file number.
    files: Mapping[int, StoredFile] = dataclasses.field(default_factory=dict)  # The durable files, by number.
    waits: Mapping[int, StoredFile] = dataclasses.field(default_factory=dict)
    """The files that are on their node's disk and are being uploaded to the object store, by number."""
    gone: frozenset[str] = frozenset()  # Workers that have been removed or have exited since the request.
    finite: bool = True  # False if a writer reported NaN or Inf weights.
    costs: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """Seconds for which the checkpoint blocked training on each worker."""
    fault: str = ""  # Why the checkpoint cannot be completed; empty if it can.
    obsolete: bool = False  # The run resumed before any worker reported on this checkpoint or was lost.


def mark_workers_unavailable(
    pending: PendingCheckpoint | None, gone: set[str], members: Mapping[str, int]
) -> PendingCheckpoint | None:
    """Return a copy of an in-progress checkpoint in which the workers in `gone` are marked as no longer available."""
    if pending is None:
        return None
    # Until the first report, the writers are unknown, and a worker that has rejoined may be one of them.
    before = pending.gone if pending.writers else pending.gone - members.keys()
    return dataclasses.replace(pending, gone=before | gone)


def state_mismatch(pending: PendingCheckpoint, event: CheckpointWritten | CheckpointHeld) -> str:
    """Describe how one worker's checkpoint data differs from the other workers', or return an empty string."""
    reported = (event.step, event.chunks, event.chain)
    if reported != (pending.step, pending.chunks, pending.chain):
        return (
            f"{event.worker} has step {event.step}, hash {event.chain:016x} and {event.chunks} chunks, but the "
            f"other workers have step {pending.step}, hash {pending.chain:016x} and {pending.chunks} chunks"
        )
    if isinstance(event, CheckpointWritten) and event.layout != pending.layout:
        return (
            f"tensor sizes on {event.worker} differ from those on the other workers: do not store per-worker data "
            "in tracked objects or in containers that were created before training"
        )
    return ""


def missing_files(pending: PendingCheckpoint) -> tuple[int, ...]:
    """Return the numbers of the checkpoint files that have not been stored yet.

    The result is empty until a worker has reported how many files the checkpoint has.
    """
    if pending.step < 0:
        return ()
    return tuple(number for number in file_numbers(pending.chunks) if number not in pending.files)


def is_complete(pending: PendingCheckpoint) -> bool:
    """Return whether all files of the checkpoint are durable."""
    return pending.step >= 0 and not missing_files(pending)


def is_on_disk(pending: PendingCheckpoint) -> bool:
    """Return whether all files of the checkpoint are on their nodes' disks, regardless of their upload status."""
    return pending.step >= 0 and len(pending.waits) == len(file_numbers(pending.chunks))


def is_covered_by_ledger(pending: PendingCheckpoint, step: int) -> bool:
    """Return whether the sample ledger, recorded up to `step`, includes every training step in the checkpoint.

    The sample ledger records which samples each step used. If a run resumed from a checkpoint that is ahead of the
    ledger, it could not be verified that each sample was used exactly once.
    """
    return step >= pending.step


def lost_writers(pending: PendingCheckpoint) -> tuple[str, ...]:
    """Return the writers that have failed or left, if the checkpoint cannot be completed without them."""
    if any(pending.owners.get(number, "") in pending.gone for number in missing_files(pending)):
        return tuple(worker for worker in pending.writers if worker in pending.gone)
    return ()


def describe_missing(pending: PendingCheckpoint) -> str:
    """Describe which files of a checkpoint are still missing, and which workers should write them."""
    if pending.step < 0:
        return "no worker has written a file"
    by_writer: dict[str, list[int]] = {}
    for number in missing_files(pending):
        by_writer.setdefault(pending.owners.get(number, "?"), []).append(number)
    return "missing: " + "; ".join(f"{_numbers(numbers)} from {worker}" for worker, numbers in by_writer.items())


def _numbers(numbers: Sequence[int]) -> str:
    chunks = [str(number) for number in numbers if number != INDEX_NUMBER]
    parts = ["the index"] if INDEX_NUMBER in numbers else []
    if chunks:
        parts.append(f"chunk{'s' * (len(chunks) > 1)} {format_names(chunks, 4)}")
    return " and ".join(parts)
