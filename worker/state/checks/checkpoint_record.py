"""Adds the digests of the following steps to a checkpoint, and reads them for a resume.

For example, the ranks save step 100, and add the digests of up to ``MAX_STEPS`` later steps to that
checkpoint as its *record*. A run that resumes from step 100 repeats those steps, and compares its
digests with the record. A *trace* is one rank's share of a record.

A resume also works without a record, so storage errors are only logged.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future

from reknit._utils import log, msgpack_codec
from reknit._utils.errors import ReknitError
from reknit.checkpoint.directory import read_step_record, write_step_record
from reknit.checkpoint.storage import StoragePath, call_within, in_background, storage_path
from reknit.config.child_process_env import RunContext
from reknit.worker.state.group import Group
from reknit.worker.state.snapshots.parts import StepDigests

from .verdict import Trace

MAX_STEPS = 8
"""The number of steps in a complete record.

A difference in the weights persists, so a few steps suffice.
"""
_Record = dict[int, list[bytes]]
"""The encoded `StepDigests | None` of each rank, by step."""
_log = log.get("state")


class CheckpointRecord:
    """The digests of the steps after a checkpoint, which rank 0 writes after the commit.

    A training job calls :meth:`add` on all ranks until the record :attr:`is_complete`. A process
    that saves a snapshot after the ranks have exited calls :meth:`copy_from` once instead.

    Only one thread may call these methods. Each change starts a daemon thread that waits for the
    commit and rewrites the whole record. Those threads may run in any order: each reads the latest
    record under the write lock, so an older record never replaces a newer one. A failed write is
    retried only by the next change.

    Args:
        group: The ranks.
        path: The directory of the checkpoint.
        wait_for_commit: Blocks until the checkpoint has succeeded or failed, and returns whether
            this process has committed it. Several threads may call it at the same time.
    """

    def __init__(
        self, group: Group, path: StoragePath, wait_for_commit: Callable[[], bool]
    ) -> None:
        self._group = group
        self._path = path
        self._wait_for_commit = wait_for_commit
        # The training thread replaces this dictionary and never modifies it, so the writing threads
        # can detect a change by identity. All ranks have the steps, but only rank 0 has digests.
        self._latest: _Record = {}
        # The value of `_latest` at the latest write, even a failed one. `_write_lock` guards it.
        self._last_attempted: _Record = {}
        self._write_lock = threading.Lock()

    @property
    def is_complete(self) -> bool:
        """Whether the record needs no further step. The value is the same on all ranks."""
        return len(self._latest) >= MAX_STEPS

    def add(self, step: int, digests: StepDigests) -> None:
        """Add a step that all ranks have completed. This is collective."""
        self._latest = self._latest | {step: self._group.gather(digests)}
        if self._group.rank == 0:
            in_background(self._write)

    def discard_after(self, step: int) -> None:
        """Remove the steps after ``step``, so that a resume is not compared with faulty results.

        All ranks must call this, to keep :attr:`is_complete` equal. Rank 0 waits for the write for
        a limited time, because the ranks are about to be restarted.
        """
        if max(self._latest, default=step) <= step:
            return
        self._latest = {
            recorded: digests for recorded, digests in self._latest.items() if recorded <= step
        }
        if self._group.rank == 0:
            try:
                call_within(self._write, self._path)
            except (OSError, ReknitError) as error:
                self._log_failed_write(error)

    def copy_from(self, traces: Sequence[Trace]) -> Future[None]:
        """Replace the record with the result of :func:`gather_traces`, and start to write it.

        Returns:
            A future that completes when the write has succeeded, failed or been skipped.
        """
        steps = sorted({step for trace in traces for step in trace})
        self._latest = {
            step: [msgpack_codec.encode(trace.get(step)) for trace in traces] for step in steps
        }
        return in_background(self._write)

    def _write(self) -> None:
        """Wait for the commit, and write the record unless another thread has already tried."""
        if not self._wait_for_commit():
            return
        with self._write_lock:
            latest = self._latest
            if latest is self._last_attempted:
                return
            try:
                write_step_record(self._path, msgpack_codec.encode(latest))
            except (OSError, ReknitError) as error:
                self._log_failed_write(error)
            self._last_attempted = latest

    def _log_failed_write(self, error: Exception) -> None:
        _log.debug("failed to write a step record", checkpoint=self._path.name, error=str(error))


def gather_traces(group: Group, local: Mapping[int, Trace], world_size: int) -> list[Trace]:
    """Collect the first ``MAX_STEPS`` steps of each training rank's trace. This is collective.

    Args:
        group: The processes, one for each node, that save a snapshot after the ranks have exited.
        local: The traces in this node's memory, by training rank.
        world_size: The number of training ranks.

    Returns:
        A trace for each training rank. All are empty except on the first process of ``group``.
    """
    shortened = {rank: _first_steps(trace) for rank, trace in local.items()}
    traces: dict[int, Trace] = {}
    for data in group.gather(shortened):
        traces.update(msgpack_codec.decode(data, dict[int, dict[int, StepDigests]]))
    return [traces.get(rank, {}) for rank in range(world_size)]


def _first_steps(trace: Trace) -> Trace:
    return {step: trace[step] for step in sorted(trace)[:MAX_STEPS]}


def read_trace(context: RunContext, directory: str, group: Group) -> Trace:
    """Return the steps that this rank has recorded after a checkpoint, if they are available.

    This is collective. ``directory`` is the checkpoint's name within the job's directory. The
    result is empty if the record is missing or unreadable. The digests are valid only at the saved
    world size, so do not call this after a resize.
    """
    traces = _read_traces(context, directory, group.size) if group.rank == 0 else []
    trace: Trace = group.scatter(traces, dict[int, StepDigests])
    return trace


def _read_traces(context: RunContext, directory: str, world_size: int) -> Sequence[Trace]:
    """Return a trace for each rank, with the steps that were decoded before any error."""
    # The record is optional, so a timeout of 0 disables the retries of an object store.
    path = storage_path(context.checkpoint_dir, timeout=0.0) / context.job / directory
    traces: list[dict[int, StepDigests]] = [{} for _ in range(world_size)]
    try:
        data = call_within(lambda: read_step_record(path), path)
        if data is None:
            return traces
        record: _Record = msgpack_codec.decode(data, _Record)
        for step, by_rank in record.items():
            # The record is optional, so an unexpected number of ranks must not fail the resume.
            for trace, encoded in zip(traces, by_rank, strict=False):
                digests: StepDigests | None = msgpack_codec.decode(encoded, StepDigests | None)
                if digests is not None:
                    trace[step] = digests
    except (OSError, ReknitError) as error:
        _log.debug("failed to read a step record", checkpoint=directory, error=str(error))
    return traces
