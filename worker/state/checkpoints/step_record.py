"""Stores the digests of the steps after a checkpoint, with which a resume from it is compared."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from reknit._utils import log, msgpack_codec
from reknit._utils.errors import ReknitError
from reknit.checkpoint.directory import read_step_record, write_step_record
from reknit.checkpoint.storage import StoragePath, call_within, in_background, storage_path
from reknit.config.child_process_env import RunContext
from reknit.worker.state.group import Group
from reknit.worker.state.snapshots.parts import StepDigests, Trace

_STEPS_PER_RECORD = 8  # A difference in the weights persists, so a few steps suffice.

RecordedSteps = dict[int, dict[int, bytes]]
"""Encoded `StepDigests`, by step and rank."""


class RecordFile:
    """The digests of the steps after a checkpoint, which its committer writes after the commit.

    Each change starts a thread that rewrites the whole record. Those threads may run in any order,
    because each reads the latest steps under the lock.

    Args:
        path: The directory of the checkpoint.
        wait_for_commit: Blocks until the checkpoint has ended, and returns whether this process
            has committed it. Several threads may call it at the same time.

    Attributes:
        steps: Replace this dictionary instead of modifying it, because other threads read it.
    """

    def __init__(self, path: StoragePath, wait_for_commit: Callable[[], bool]) -> None:
        self._path = path
        self._wait_for_commit = wait_for_commit
        self.steps: RecordedSteps = {}
        self._last_attempted = self.steps
        self._lock = threading.Lock()

    @property
    def is_complete(self) -> bool:
        """Whether the record needs no further step."""
        return len(self.steps) >= _STEPS_PER_RECORD

    def write_in_background(self) -> None:
        """Start to write the steps."""
        in_background(self._write)

    def write_and_wait(self) -> None:
        """Write the steps, and wait briefly for that."""
        with _logging_errors(self._path):
            call_within(self._write, self._path)

    def _write(self) -> None:
        if not self._wait_for_commit():
            return
        with self._lock, _logging_errors(self._path):
            if self.steps is not self._last_attempted:
                self._last_attempted = self.steps
                write_step_record(self._path, msgpack_codec.encode(self._last_attempted))


class CheckpointRecord(RecordFile):
    """The record of several ranks. All of them have the same steps, but only rank 0 has digests."""

    def __init__(
        self, group: Group, path: StoragePath, wait_for_commit: Callable[[], bool]
    ) -> None:
        super().__init__(path, wait_for_commit)
        self._group = group

    def add(self, step: int, digests: StepDigests) -> None:
        """Add a step that all ranks have completed. This is collective."""
        self.steps = self._gather_step(step, digests)
        if self._group.rank == 0:
            self.write_in_background()

    def add_and_wait(self, step: int, digests: StepDigests) -> None:
        """Like :meth:`add`, but wait briefly for the write."""
        self.replace(self._gather_step(step, digests))

    def discard_after(self, last_step: int) -> None:
        """Remove later steps, so that a resume is not compared with faulty results."""
        self.replace({step: ranks for step, ranks in self.steps.items() if step <= last_step})

    def replace(self, steps: RecordedSteps) -> None:
        """Replace all steps, and wait briefly for the write, as the process is about to end."""
        if steps == self.steps:
            return
        self.steps = steps
        if self._group.rank == 0:
            self.write_and_wait()

    def _gather_step(self, step: int, digests: StepDigests) -> RecordedSteps:
        """Return the steps so far, and the digests of all ranks for a further one."""
        return self.steps | {step: dict(enumerate(self._group.gather(digests)))}


def gather_traces(group: Group, traces: Mapping[int, Trace]) -> RecordedSteps:
    """Collect each node's traces, by training rank, on the first saver. This is collective."""
    entries = [
        (step, rank, msgpack_codec.encode(trace[step]))
        for rank, trace in traces.items()
        for step in sorted(trace)[:_STEPS_PER_RECORD]
    ]
    steps: RecordedSteps = {}
    for data in group.gather(entries):
        for step, rank, digests in msgpack_codec.decode(data, list[tuple[int, int, bytes]]):
            steps.setdefault(step, {})[rank] = digests
    return steps


def read_traces(context: RunContext, directory: str, size: int) -> list[dict[int, StepDigests]]:
    """Return the steps that each of ``size`` ranks has recorded after a checkpoint."""
    traces: list[dict[int, StepDigests]] = [{} for _ in range(size)]
    # The record is optional, so a timeout of 0 disables the retries of an object store.
    path = storage_path(context.checkpoint_dir, timeout=0.0) / context.job / directory
    with _logging_errors(path):
        data = call_within(lambda: read_step_record(path), path)
        steps = msgpack_codec.decode(data, RecordedSteps) if data else {}
        for step, by_rank in steps.items():
            for rank in by_rank.keys() & range(size):
                traces[rank][step] = msgpack_codec.decode(by_rank[rank], StepDigests)
    return traces


def read_trace(context: RunContext, directory: str, group: Group) -> Trace:
    """Return the steps that this rank has recorded after a checkpoint. This is collective."""
    traces: list[dict[int, StepDigests]] = [{} for _ in range(group.size)]
    if group.rank == 0:
        traces = read_traces(context, directory, group.size)
    trace: Trace = group.scatter(traces, dict[int, StepDigests])
    return trace


@contextmanager
def _logging_errors(checkpoint: StoragePath) -> Iterator[None]:
    """Only log storage errors, because a resume also works without a record."""
    try:
        yield
    except (OSError, ReknitError) as error:
        log.get("state").debug(
            "failed to access a step record", checkpoint=checkpoint.name, error=str(error)
        )
