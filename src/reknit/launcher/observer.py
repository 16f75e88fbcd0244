"""Tracks the status of the launcher's run. The `run_display` module displays it."""

from __future__ import annotations

import asyncio
import dataclasses
import enum
import time
from collections.abc import Callable

from reknit.bus.bus import Received
from reknit.checkpoint.manifest import Manifest
from reknit.events import (
    AgentJoined,
    AgentLeft,
    AnyHeartbeat,
    DrainRequested,
    Event,
    JobSubmitted,
    RunRemembered,
)
from reknit.job.run.memory import remember
from reknit.job.status.cluster import GONE
from reknit.job.status.model import Status
from reknit.job.status.timeline import Timeline

from .outcome import Failures


class _Phase(enum.Enum):
    """How far the event log has advanced, relative to this node's run."""

    NO_RUN = enum.auto()  # `take_part_in` has not been called.
    ACTIVE = enum.auto()
    FINISHED = enum.auto()  # Late events, such as the exits of workers, are still applied.
    CLOSED = enum.auto()  # A later run has started, so all further events are ignored.


@dataclasses.dataclass(slots=True)
class _RunState:
    """The state that lasts for one run. See the properties of `RunObserver` for the fields."""

    phase: _Phase
    node: str = ""
    recovery_state: RunRemembered | None = None  # None only in the phase `NO_RUN`.
    finished: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    is_live: bool = False
    has_joined: bool = False
    agent_left: AgentLeft | None = None
    was_removed: bool = False


@dataclasses.dataclass(slots=True)
class _LogState:
    """The state that is derived from one event log, and is discarded if the broker loses it."""

    status: Status
    event_log: str = ""
    failures: Failures = dataclasses.field(default_factory=Failures)
    timeline: Timeline = dataclasses.field(default_factory=Timeline)
    is_abridged: bool = False


class RunObserver:
    """Maintains a job's status from events and heartbeats.

    The launcher drives the observer from its event loop, in this order:

    1. `take_part_in` selects the run. Before that, `spec` and `recovery_state` must not be read.
    2. `on_event` receives the stored events, and rebuilds the status.
    3. After `finish_replay`, `on_event` also passes the events to `on_live_event`.

    If a competing run displaces the selected one, the sequence starts again.

    Args:
        job: The name of the job.
        notify: Prints a message.
        on_live_event: Receives each new event, and the status that preceded it.
    """

    def __init__(
        self,
        job: str,
        notify: Callable[[str], None],
        on_live_event: Callable[[Event, Status], None],
    ) -> None:
        self._job = job
        self._notify = notify
        self._on_live_event = on_live_event
        self._run = _RunState(_Phase.NO_RUN)
        self._log = _LogState(Status(job))

    @property
    def status(self) -> Status:
        """The job's current status."""
        return self._log.status

    @property
    def failures(self) -> Failures:
        """The failures that the event log has reported."""
        return self._log.failures

    @property
    def timeline(self) -> Timeline:
        """The timeline of the received events."""
        return self.status.timeline

    @property
    def event_log(self) -> str:
        """The ID of the latest event log that has opened this node's run."""
        return self._log.event_log

    @property
    def is_abridged(self) -> bool:
        """Whether the replay has omitted periodic events."""
        return self._log.is_abridged

    @property
    def node(self) -> str:
        """The name of this node in the run."""
        return self._run.node

    @property
    def run_finished(self) -> asyncio.Event:
        """The event that is set when this node's run has finished."""
        return self._run.finished

    @property
    def is_live(self) -> bool:
        """Whether the replay of the stored events has finished."""
        return self._run.is_live

    @property
    def has_joined(self) -> bool:
        """Whether this node's agent has joined the job."""
        return self._run.has_joined

    @property
    def agent_left(self) -> AgentLeft | None:
        """The event with which this node's agent left."""
        return self._run.agent_left

    @property
    def was_removed(self) -> bool:
        """Whether the latest drain of this node or of one of its workers was a deliberate removal.

        Users, host lists and the autoscaler request such drains. A drain for an alert or with
        `--replace` does not count. A preemption also sets this flag, but `exit_code` gives
        precedence to its stop signal.
        """
        return self._run.was_removed

    @property
    def recovery_state(self) -> RunRemembered:
        """What a new event log would need to continue the run."""
        assert self._run.recovery_state is not None
        return self._run.recovery_state

    @property
    def spec(self) -> JobSubmitted:
        """The submission of the run that this node belongs to."""
        return self.recovery_state.spec

    def take_part_in(self, spec: JobSubmitted, node: str, event_log: str) -> None:
        """Set this node's run, and prepare to read the event log from its start."""
        self._run = _RunState(_Phase.ACTIVE, node, RunRemembered(spec=spec))
        self._log = _LogState(Status(self._job), event_log)

    def finish_replay(self, *, is_abridged: bool) -> None:
        """Treat all further events as new."""
        self._log.is_abridged = is_abridged
        self._run.is_live = True

    def on_event(self, received: Received) -> None:
        """Apply an event to the job's status."""
        event = received.event
        opens_own_run = isinstance(event, JobSubmitted) and event.run == self.spec.run
        if self._run.phase is _Phase.FINISHED and isinstance(event, JobSubmitted):
            self._run.phase = _Phase.CLOSED
        if self._run.phase is _Phase.CLOSED:
            return  # The summary and the exit code are those of this node's own run.
        if received.event_log != self.event_log:
            # The broker has replaced a lost event log. Keep the old status until the new log
            # continues this node's run.
            if not opens_own_run:
                return
            self._switch_event_log(received.event_log)

        before = dataclasses.replace(self.status)
        self._apply(received)
        if self.is_live:
            self._track_own_node(event)
            self._on_live_event(event, before)

    def _switch_event_log(self, event_log: str) -> None:
        self._log = _LogState(Status(self._job), event_log)
        self._notify(
            f"the broker has a new event log; run {self.spec.run} continues without its history"
        )

    def _apply(self, received: Received) -> None:
        """Update the status first, because the timeline and the run's state depend on it."""
        event = received.event
        self.status.apply(
            event, time.monotonic(), received.time, received.seq, stored=received.stored
        )
        self.failures.observe(event)
        if self.status.run == self.spec.run:
            self._run.recovery_state = remember(self.recovery_state, event)
            if self.status.finished is not None:
                self._run.phase = _Phase.FINISHED
                self.run_finished.set()

    def _track_own_node(self, event: Event) -> None:
        match event:
            case DrainRequested():
                self._on_drain(event)
            case AgentJoined(node=self.node):
                self._run.has_joined = True
            case AgentLeft(node=self.node, is_third_party_report=False):
                self._run.agent_left = event

    def _on_drain(self, event: DrainRequested) -> None:
        # A worker's ID consists of its node's name and a number.
        node_of_worker, _, _ = event.target.rpartition("-")
        is_own_worker = event.target not in self.status.nodes and node_of_worker == self.node
        if event.target == self.node or is_own_worker:
            self._run.was_removed = not (event.alert or event.replace)

    def on_heartbeat(self, _job: str, heartbeat: AnyHeartbeat) -> None:
        """Apply a heartbeat to the job's status."""
        self.status.apply_heartbeat(heartbeat, time.monotonic())

    def on_checkpoint_found(self, latest: Manifest, path: str) -> None:
        """Apply the latest checkpoint in the storage, which the event log may lack."""
        saving = self.status.saving
        if latest.run != self.spec.run:
            # This run has saved nothing, so the checkpoint is the one from which it resumed.
            self._log.status = dataclasses.replace(
                self.status, saving=dataclasses.replace(saving, restored=latest.step)
            )
        elif not saving.covers(latest.step):
            saving = saving.after_commit(
                latest.step, latest.checkpoint, path, None, finite=latest.finite
            )
            committed = max(self.status.committed, latest.step)
            self._log.status = dataclasses.replace(self.status, saving=saving, committed=committed)

    def all_leaving(self, nodes: set[str]) -> bool:
        """Return whether the given nodes have workers, all of which are leaving or have left."""
        workers = [worker for worker in self.status.workers.values() if worker.node in nodes]
        if not workers:
            return False
        return all(worker.state in ("leaving", "finished", *GONE) for worker in workers)
