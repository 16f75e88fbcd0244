"""Keeps a job's history in its checkpoint directory, for readers and for the next event log.

1. The monitor of the first host writes it periodically, and after each incident and alert.
2. That node is lost, and another one continues the run with an empty event log.
3. Its monitor reads the file. It publishes the incidents and alerts as `IncidentsCarried`, which
   all readers of the log apply, and takes the curves and the output into its own view.
4. It then writes the combined history under its own term, and deletes the earlier files.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator

from reknit._utils import msgpack_codec
from reknit._utils.background_tasks import Tasks
from reknit.bus.bus import Bus
from reknit.bus.service import Runner
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.history_files import Found, HistoryFiles
from reknit.checkpoint.keeper_loop import KeeperLoop
from reknit.checkpoint.storage import in_thread
from reknit.events import JobSubmitted
from reknit.events.subjects import HISTORY_FLUSH, HISTORY_OUTPUT, history_service
from reknit.job.run.terms import holds_term
from reknit.job.status.history_limits import WriteSchedule, limit_output
from reknit.job.status.stored import StoredHistory

from .history_export import carried_incidents, export, may_store, version_of
from .state import View

_CHECK_INTERVAL = 1.0


class HistoryKeeper:
    """Reads and writes the history of the job whose launcher has started this monitor."""

    _bus: Bus  # `running` sets these two.
    _runner: Runner[View]

    def __init__(self, job: str, secret: str) -> None:
        self.job = job
        self._secrets = [secret] if secret else []
        self._loop = KeeperLoop("the job's history")
        self._schedule = WriteSchedule(time.monotonic())
        self._output: dict[str, str] = {}  # What the agents have sent since the latest write.
        self._flushes: list[asyncio.Event] = []
        self._read_for: object = None  # The view's curves and run that the file was added to.
        self._found: Found | None = None
        self._term: int | None = None  # The term that this event log is known to hold.
        self._written: object = None  # The version of the latest write.

    @contextlib.asynccontextmanager
    async def running(self, bus: Bus, runner: Runner[View]) -> AsyncIterator[None]:
        """Return a context in which the history is read and written."""
        self._bus, self._runner = bus, runner
        service = history_service(self.job)
        await self._bus.serve(service, HISTORY_OUTPUT, self._receive_output)
        await self._bus.serve(service, HISTORY_FLUSH, self._flush)
        async with self._loop.running(self._update), Tasks() as tasks:
            tasks.start(self._wake_periodically())
            yield

    def notice(self, view: View) -> None:
        """Schedule a check of whether the file must be read or written."""
        if view.status.spec and view.status.spec.has_stored_history:
            self._loop.wake()

    def _view(self) -> View | None:
        """Return the job's view, unless it lags behind the event log."""
        view = self._runner.states.get(self.job)
        # The runner is no longer ready during the last write.
        has_caught_up = self._runner.ready or (self._loop.is_ending and self._read_for)
        return view if has_caught_up else None

    async def _wake_periodically(self) -> None:
        while True:
            if view := self._view():
                self.notice(view)
            await asyncio.sleep(_CHECK_INTERVAL)

    async def _receive_output(self, request: bytes) -> bytes:
        self._output |= msgpack_codec.decode(request, dict[str, str])
        return b""

    async def _flush(self, _request: bytes) -> bytes:
        """Reply when everything that has happened so far is stored, or may not be stored."""
        flushed = asyncio.Event()
        self._flushes.append(flushed)
        self._loop.wake(is_urgent=True)
        await flushed.wait()
        return b""

    async def _update(self) -> None:
        view, flushes = self._view(), list(self._flushes)
        if view is None:
            return
        spec = view.status.spec
        if spec and spec.has_stored_history:
            files = await in_thread(HistoryFiles, spec.checkpoint_dir, self.job, self._secrets)
            await self._continue_earlier(files, view, spec)
            if view.status.timeline.lacks_start or view.status.is_abridged:
                return
            await self._write(files, view, spec, is_forced=bool(flushes) or self._loop.is_ending)
        for flushed in flushes:
            self._flushes.remove(flushed)
            flushed.set()

    async def _continue_earlier(self, files: HistoryFiles, view: View, spec: JobSubmitted) -> None:
        """Read the file again whenever the view has lost what only the file has."""
        reader = view.history, spec.run
        if self._read_for != reader:
            self._found = await in_thread(files.latest, spec.first_run or spec.run, spec.term or 0)
            if (view.history, view.status.run) != reader:
                return
            if found := self._found:
                found.history.has_lost_messages |= found.is_locked
                view.continue_history(found.history)
            self._read_for = reader
        if view.status.timeline.lacks_start:
            carried = carried_incidents(self._found.history if self._found else None, spec)
            await self._bus.publish(self.job, carried, id=f"{spec.run}/{spec.term}")

    async def _write(
        self, files: HistoryFiles, view: View, spec: JobSubmitted, *, is_forced: bool
    ) -> None:
        if self._read_for != (view.history, view.status.run) or not may_store(view.status):
            return
        now, version = time.monotonic(), version_of(view)
        has_changed = version != self._written
        if view.status.finished and not (has_changed or self._output):
            return
        if not (is_forced or self._schedule.is_due(now, has_changed=has_changed)):
            return
        self._schedule.record_write(now)

        # The workers whose output is oldest come first, and are the first to be forgotten.
        earlier = {name: text for name, text in view.output.items() if name not in self._output}
        view.output, self._output = limit_output(earlier | self._output), {}
        self._written = None
        history = export(view, now)
        await in_thread(self._store, files, spec, history)
        if self._term == spec.term:
            self._written = version

    def _store(self, files: HistoryFiles, spec: JobSubmitted, history: StoredHistory) -> None:
        assert spec.term is not None
        if self._term == spec.term:
            files.store(spec.term, history)
        # Two event logs can request the same term, and the loser must not write the winner's file.
        elif holds_term(RunRecords.of(spec, self.job).latest(), spec.run, self._bus.event_log_id):
            files.store(spec.term, history)
            files.delete_before(spec.term)
            self._term = spec.term
