"""Tracks a job's status in the launcher, and displays its progress and notices."""

from __future__ import annotations

import asyncio
import dataclasses
import enum
import time

from reknit._utils.errors import ReknitError
from reknit._utils.output import Screen
from reknit.bus.bus import Bus, Received
from reknit.checkpoint.deadline import in_thread, list_within
from reknit.checkpoint.latest import candidates
from reknit.deploy.control_plane import ControlPlane
from reknit.deploy.job_reader import read_timeline
from reknit.events import (
    AgentJoined,
    AgentLeft,
    AnyHeartbeat,
    DrainRequested,
    Event,
    JobSubmitted,
    RunRemembered,
    StepsCommitted,
)
from reknit.job.report import reducer as report_reducer
from reknit.job.report.timeline import Timeline
from reknit.job.run.memory import remember
from reknit.job.status.reducer import apply_event, apply_heartbeat
from reknit.job.status.status import GONE, Status

from .displays import DashboardDisplay, RestartProgressDisplay, RingProgressDisplay
from .event_notices import EventNotices
from .outcome import Failures
from .progress import (
    WaitingNotices,
)

# Seconds for which the summary of a run waits for the whole event log.
_TIMELINE_TIMEOUT = 3.0
# In jobs with up to this many workers, each launcher subscribes to all heartbeats.
_SMALL_JOB_WORKERS = 64


class _Phase(enum.Enum):
    """How the observer treats the events that it receives."""

    REPLAYING = enum.auto()  # Stored events rebuild the status, and are not printed.
    LIVE = enum.auto()  # New events update the status, and are printed.


class RunObserver:
    """Maintains a job's status from events and heartbeats, and displays it for `reknit run`.

    The launcher drives the observer from its event loop, in this order:

    1. `take_part_in` selects the run. Until then, `spec` has no run ID, and matches no event.
    2. `on_event` receives the stored events, and rebuilds the status without printing them.
    3. `finish_replay` makes `on_event` print the events too. While the agent runs, the
       launcher calls `show` and `subscribe_heartbeats` periodically.
    4. `update_status_from_storage` and `complete_timeline` prepare the final summary.

    If a competing run displaces the selected one, the sequence starts again. Only the observer
    writes its attributes.

    Attributes:
        node: The name of this node, which `take_part_in` sets.
        event_log: The incarnation of the latest event log that has opened this node's run.
        recovery_state: What a new event log would need to continue the run.
        run_finished: Set when this node's run has finished.
        has_joined: Whether this node's agent has joined the job.
        agent_left: The event with which this node's agent left.
        was_removed: Whether an operator made the latest request to drain a part of this node.
    """

    def __init__(self, job: str, screen: Screen, plane: ControlPlane, grace: float) -> None:
        self.status = Status(job)
        self.failures = Failures()
        self.timeline = Timeline()
        self.node = ""
        self.event_log = ""
        self.recovery_state = RunRemembered(spec=JobSubmitted(run="", script=""))
        self.run_finished = asyncio.Event()
        self.has_joined = False
        self.agent_left: AgentLeft | None = None
        self.was_removed = False

        self._screen = screen
        self._plane = plane
        self._phase = _Phase.REPLAYING
        self._is_abridged = False
        self._subscribed_members: set[str] = set()
        # Whether a later run has started, whose events are ignored.
        self._has_next_run = False

        waiting_notices = WaitingNotices()
        self._notices = EventNotices(screen, waiting_notices, grace)
        self._ring_progress = RingProgressDisplay(screen, waiting_notices)
        self._restart_progress = RestartProgressDisplay(screen, lambda: self.status)
        self._dashboard = DashboardDisplay(screen, plane)

    @property
    def is_live(self) -> bool:
        """Whether the replay of the stored events has finished."""
        return self._phase is _Phase.LIVE

    @property
    def spec(self) -> JobSubmitted:
        """The submission of the run that this node belongs to."""
        return self.recovery_state.spec

    def take_part_in(self, spec: JobSubmitted, node: str, event_log: str) -> None:
        """Set this node's run, and prepare to read the event log from its start."""
        self.recovery_state = RunRemembered(spec=spec)
        self.node = node
        self.agent_left = None
        self.has_joined = False
        self._phase = _Phase.REPLAYING
        self.run_finished.clear()
        self._has_next_run = False
        self._reset_for_log(event_log)

    def finish_replay(self, *, is_abridged: bool) -> None:
        """Print events from now on. `is_abridged` means that the replay omitted periodic events."""
        self._is_abridged = is_abridged
        self._phase = _Phase.LIVE

    def mark_leaving(self) -> None:
        """Record that this node has received a stop signal, and waits for no other node."""
        self._notices.mark_leaving()

    def _reset_for_log(self, event_log: str) -> None:
        self.event_log = event_log
        self._is_abridged = False
        self.status = Status(self.status.job)
        self.failures = Failures()
        self.timeline = Timeline()

    def on_event(self, received: Received) -> None:
        """Apply an event to the job's status, and print it if it is relevant to the user."""
        event = received.event
        opens_own_run = isinstance(event, JobSubmitted) and event.run == self.spec.run
        if self.run_finished.is_set() and isinstance(event, JobSubmitted):
            self._has_next_run = True
        if self._has_next_run:
            return  # The summary and the exit code are those of this node's own run.
        if received.event_log != self.event_log:
            # The broker has replaced a lost event log. Keep the old status until the new log
            # continues this node's run.
            if not opens_own_run:
                return
            self._reset_for_log(received.event_log)
            self._screen.note(
                f"the broker has a new event log; run {self.spec.run} continues without its history"
            )

        before = self.status
        self.status = apply_event(self.status, event, time.monotonic(), received.time, received.seq)
        self.failures.observe(event)
        self.timeline = report_reducer.apply_event(
            self.timeline, event, self.status, received.stored
        )
        if self.status.run == self.spec.run:
            self.recovery_state = remember(self.recovery_state, event)
            if self.status.finished is not None:
                self.run_finished.set()
        if self.is_live:
            self._on_live_event(event, before)

    def _on_live_event(self, event: Event, before: Status) -> None:
        match event:
            case DrainRequested():
                self._on_drain(event)
            case StepsCommitted():
                self._ring_progress.on_steps_committed()
            case AgentJoined(node=self.node):
                self.has_joined = True
            case AgentLeft(node=self.node, is_third_party_report=False):
                self.agent_left = event
        self._notices.on_event(event, self.spec, before, self.status)

    def _on_drain(self, event: DrainRequested) -> None:
        # A worker's ID consists of its node's name and a number.
        node_of_worker, _, _ = event.target.rpartition("-")
        is_own_worker = event.target not in self.status.nodes and node_of_worker == self.node
        if event.target == self.node or is_own_worker:
            self.was_removed = not (event.alert or event.replace)

    async def subscribe_heartbeats(self, bus: Bus) -> None:
        """Subscribe to heartbeats.

        In a large job, subscribe only to this node's workers, to limit the message rate.
        """
        if self.spec.mode != "ring":
            await self._restart_progress.update_subscription(bus, self.status.job, self.node)
            return

        if self.spec.max_nodes * self.spec.nproc_per_node <= _SMALL_JOB_WORKERS:
            members = {"*"}
        else:
            workers = self.status.workers.values()
            members = {worker.worker for worker in workers if worker.node == self.node}
        for member in members - self._subscribed_members:
            self._subscribed_members.add(member)
            await bus.subscribe_heartbeats(self._on_heartbeat, job=self.status.job, member=member)

    def _on_heartbeat(self, _job: str, heartbeat: AnyHeartbeat) -> None:
        self.status = apply_heartbeat(self.status, heartbeat, time.monotonic())

    def show(self) -> None:
        """Update the progress bar, or print a progress line if one is due."""
        self._dashboard.show()
        self._ring_progress.show(self.status)

    async def update_status_from_storage(self) -> None:
        """Update the job's status if its latest checkpoint was saved while the broker was down.

        Such checkpoints may be missing from the event log, so the checkpoint directory is listed.
        In restart mode, the same applies to the checkpoint from which the run has resumed.
        """
        spec = self.spec
        is_ring = self.status.mode == "ring"
        if not (is_ring or spec.resume or self.status.reported.step is not None):
            return  # The script does not use `State`.
        try:
            listed = await in_thread(list_within, spec.checkpoint_dir, self.status.job)
        except ReknitError as error:
            self._screen.note(
                f"failed to list the checkpoints, so the summary may be out of date: {error}",
                "yellow",
            )
            return

        usable = candidates(
            listed, run=spec.run, resume=spec.resume and not is_ring, after=spec.resume_run
        )
        latest = usable[0].manifest if usable else None
        if latest is None:
            return

        saving = self.status.saving
        if latest.run != spec.run:
            # This run has saved nothing, so the checkpoint is the one from which it resumed.
            self.status = dataclasses.replace(
                self.status, saving=dataclasses.replace(saving, restored=latest.step)
            )
        elif not saving.covers(latest.step):
            saving = saving.after_commit(
                latest.step, latest.checkpoint, str(usable[0].path), None, finite=latest.finite
            )
            committed = max(self.status.committed, latest.step)
            self.status = dataclasses.replace(self.status, saving=saving, committed=committed)

    async def complete_timeline(self, bus: Bus) -> Timeline | None:
        """Return the timeline, or None if reading the omitted events would be too expensive."""
        if not self._is_abridged:
            return self.timeline
        if not self._plane.hosts_broker and self.spec.max_nodes > 1:
            return None
        try:
            timeline, status = await asyncio.wait_for(
                read_timeline(bus, self.status.job), _TIMELINE_TIMEOUT
            )
        except (TimeoutError, ReknitError):
            return None
        return timeline if status.run == self.status.run else None

    def all_leaving(self, nodes: set[str]) -> bool:
        """Return whether the given nodes have workers, all of which are leaving or have left."""
        workers = [worker for worker in self.status.workers.values() if worker.node in nodes]
        if not workers:
            return False
        return all(worker.state in ("leaving", "finished", *GONE) for worker in workers)
