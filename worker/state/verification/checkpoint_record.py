"""Adds the digests of the following steps to a checkpoint, and reads them for a resume.

A record only serves the comparison, so no failure of the storage affects training.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress

from reknit.checkpoint.deadline import call_within, in_background
from reknit.checkpoint.object_store import storage_path
from reknit.checkpoint.step_record import read_step_record, write_step_record
from reknit.checkpoint.storage import StoragePath
from reknit.config.child_process_env import RunContext
from reknit.runtime import log, msgpack_codec
from reknit.runtime.errors import ReknitError
from reknit.worker.state.group import Group
from reknit.worker.state.snapshots.parts import StepDigests

from .verdict import Trace

MAX_STEPS = 8
"""The number of steps in a complete record. A difference in the weights persists, so a few steps suffice."""
_log = log.get("state")


class CheckpointRecord:
    """The record of one checkpoint, which rank 0 writes in the background once the checkpoint is committed.

    Args:
        group: The ranks.
        path: The directory of the checkpoint.
        wait_for_commit: Blocks until the checkpoint has ended, and returns whether this process has committed it.
    """

    def __init__(self, group: Group, path: StoragePath, wait_for_commit: Callable[[], bool]) -> None:
        self._group = group
        self._path = path
        self._wait_for_commit = wait_for_commit
        self._trace: dict[int, StepDigests] = {}
        self._latest: Sequence[bytes] = ()
        self._written: Sequence[bytes] = ()
        self._write_lock = threading.Lock()

    @property
    def is_complete(self) -> bool:
        """Whether the record needs no further step. The value is the same on all ranks."""
        return len(self._trace) >= MAX_STEPS

    def add(self, step: int, digests: StepDigests) -> None:
        """Add a step that all ranks have completed. This is collective."""
        self._trace[step] = digests
        self._latest = self._group.gather(self._trace)
        if self._group.rank == 0:
            in_background(self._write)

    def discard_after(self, step: int) -> None:
        """Remove the later steps, whose results are suspect, and wait briefly for the storage. This is collective."""
        if max(self._trace, default=step) <= step:
            return
        self._trace = {recorded: digests for recorded, digests in self._trace.items() if recorded <= step}
        self._latest = self._group.gather(self._trace)
        if self._group.rank == 0:
            with suppress(OSError, ReknitError):
                call_within(self._write, self._path)

    def copy_from(self, traces: Sequence[Trace]) -> Future[None]:
        """Start to write the first steps that each rank has recorded after the checkpoint's snapshot."""
        self._latest = [msgpack_codec.encode(dict(sorted(trace.items())[:MAX_STEPS])) for trace in traces]
        return in_background(self._write)

    def _write(self) -> None:
        if not self._wait_for_commit():
            return
        with self._write_lock:
            latest = self._latest
            if latest is self._written:
                return
            try:
                write_step_record(self._path, msgpack_codec.encode(latest))
            except (OSError, ReknitError) as error:
                _log.debug("failed to write a step record", checkpoint=self._path.name, error=str(error))
            self._written = latest


def read_trace(context: RunContext, directory: str, rank: int) -> Trace:
    """Return the steps that a rank has recorded after a checkpoint. The result is empty if they are unavailable."""
    path = storage_path(context.checkpoint_dir, timeout=0.0) / context.job / directory
    try:
        data = call_within(lambda: read_step_record(path), path)
        by_rank: list[bytes] = [] if data is None else msgpack_codec.decode(data, list[bytes])
        return msgpack_codec.decode(by_rank[rank], dict[int, StepDigests]) if rank < len(by_rank) else {}
    except (OSError, ReknitError) as error:
        _log.debug("failed to read a step record", checkpoint=directory, error=str(error))
        return {}
