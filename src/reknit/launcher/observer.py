"""A job as its launcher hears it, and what of that is shown while it goes on."""

from __future__ import annotations

import asyncio
import dataclasses
import time

from reknit.bus.bus import Bus, Received
from reknit.checkpoint.latest import candidates
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.manifest import is_offline_checkpoint
from reknit.events import (
    AgentJoined,
    AgentLeft,
    AnyPulse,
    CheckpointFailed,
    JobSubmitted,
    StepsCommitted,
    WorkerLeasing,
    WorldChanged,
)
from reknit.leases.progress import goes_on
from reknit.runtime.errors import ReknitError
from reknit.status.reducer import hear, see
from reknit.status.status import GONE, Saving, Status

from .control_plane import ControlPlane
from .outcome import Failures
from .output import Screen
from .progress import MODE_LINES, Awaited, line_of, live_line, mark, missing, underway

_PLAIN = 2.0  # seconds between two progress lines where there is no terminal
_STORE = 3.0  # Seconds for which requests to an object store are retried.
_HEARS_ALL = 64  # workers of a job at most, up to which each launcher hears all of them


class Observer:
    """What is known of a job, and when it was shown last."""

    def __init__(self, job: str, screen: Screen, plane: ControlPlane) -> None:
        self.status = Status(job)
        self.failures = Failures()
        self.farewell: AgentLeft | None = None  # of this node's agent
        self.has_joined = False  # this node's agent
        self.over = asyncio.Event()
        self.live = False  # False: what is heard was before us
        self.spec = JobSubmitted(run="", script="")  # of the run that this node takes part in
        self.node = ""
        self._screen = screen
        self._plane = plane
        self._heartbeats_of: set[str] = set()
        self._moved = False  # a step was committed since we are here
        self._page = ""
        self._mode_shown = False
        self._plain_at = 0.0
        self._plain: tuple[object, ...] = ()
        self._awaited = Awaited()

    def heard(self, received: Received) -> None:
        """Take in an event, and say it if it is worth a line."""
        event, before = received.event, self.status
        self.status = see(self.status, event, time.monotonic(), received.time, received.seq)
        self.failures.tell(event)
        if self.status.finished is not None and self.status.run == self.spec.run:
            self.over.set()
        if not self.live:
            return  # what was before us
        self._show_mode()
        if isinstance(event, WorldChanged) and event.mode == "restart" and self.status.mode == "ring":
            return  # It was overtaken by the selection of ring mode.
        self._moved = self._moved or isinstance(event, StepsCommitted)
        if isinstance(event, AgentJoined) and event.node == self.node:
            self.has_joined = True
        if isinstance(event, AgentLeft) and event.node == self.node and not event.arrival:  # its own word
            self.farewell = event
        if isinstance(event, CheckpointFailed) and self.status.saving.failures == before.saving.failures:
            return  # one of its other writers has said so, or nothing has failed
        awaiting = event.awaiting if isinstance(event, WorldChanged) else ""
        awaited = self._awaited.worth(awaiting, time.monotonic())
        if isinstance(event, WorkerLeasing) and (told := goes_on(before.leases, self.status.leases)):
            self._screen.note(told, "yellow")
        line = line_of(event, slots=self.status.slots, awaited=awaited, committed=before.committed)
        if line is not None:
            self._screen.note(*line)

    def _show_mode(self) -> None:
        if not self._mode_shown and self.status.run == self.spec.run and self.status.mode in MODE_LINES:
            self._mode_shown = True
            self._screen.note(MODE_LINES[self.status.mode])

    async def feel(self, bus: Bus) -> None:
        """Hear heartbeats: in a small job all, in a large one this node's, lest each node hear thousands a second."""
        small = self.spec.max_nodes * self.spec.nproc_per_node <= _HEARS_ALL
        own = {worker.worker for worker in self.status.workers.values() if worker.node == self.node}
        for member in ({"*"} if small else own) - self._heartbeats_of:
            self._heartbeats_of.add(member)
            await bus.pulses(self._felt, job=self.status.job, member=member)

    def _felt(self, _job: str, pulse: AnyPulse) -> None:
        self.status = hear(self.status, pulse, time.monotonic())

    def show(self) -> None:
        """Show where the run is."""
        page, available = self._plane.page()
        if page and page != self._page:
            self._page = page
            self._screen.note(page, "" if available else "yellow")
        # Ranks write to the terminal themselves, so a live line would be mixed with their output.
        if self.status.finished is not None or self.status.mode != "ring":
            self._screen.status("")
            return
        now = time.monotonic()
        if not self._screen.live and now - self._plain_at < _PLAIN:
            return
        moves = self._moved or underway(self.status)
        text = live_line(self.status, moves=moves)
        self._screen.status(text)
        if self._screen.live:
            return
        awaiting = missing(self.status)
        seen = mark(self.status, moves=moves)
        if self._awaited.worth(awaiting, now) if awaiting else seen != self._plain:
            self._plain, self._plain_at = seen, now
            self._screen.note(text)

    async def find_offline_checkpoint(self) -> None:
        """Update the status if the latest checkpoint was committed during a broker outage, which no event reports."""
        spec = self.spec
        if self.status.mode != "ring":
            return
        try:
            listed = await asyncio.to_thread(list_checkpoints, spec.checkpoint_dir, self.status.job, patience=_STORE)
        except ReknitError as error:
            self._screen.note(f"failed to list the checkpoints, so the summary may be out of date: {error}", "yellow")
            return
        for item in candidates(listed, run=spec.run)[:1]:
            if (latest := item.manifest) is not None and is_offline_checkpoint(latest.checkpoint):
                saving = Saving(latest.step, latest.checkpoint, str(item.path))
                committed = max(self.status.committed, latest.step)
                self.status = dataclasses.replace(self.status, saving=saving, committed=committed)

    def leave_too(self, nodes: set[str]) -> bool:
        """True if no worker of these nodes stays."""
        workers = [worker for worker in self.status.workers.values() if worker.node in nodes]
        return bool(workers) and all(worker.state in ("leaving", "finished", *GONE) for worker in workers)
