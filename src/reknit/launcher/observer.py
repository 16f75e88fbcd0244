"""Tracks a job's status in the launcher, and displays its progress and notices."""

from __future__ import annotations

import asyncio
import dataclasses
import time

from reknit._utils.errors import ReknitError
from reknit._utils.output import Color, Screen
from reknit.bus.bus import Bus, Received
from reknit.bus.connection import Subscriber
from reknit.checkpoint.deadline import in_thread, list_within
from reknit.checkpoint.latest import candidates
from reknit.deploy.control_plane import ControlPlane
from reknit.deploy.job_reader import read_timeline
from reknit.events import (
    AgentJoined,
    AgentLeft,
    AnyHeartbeat,
    CheckpointCommitted,
    CheckpointFailed,
    DrainRequested,
    Event,
    JobSubmitted,
    NodeHeartbeat,
    ReductionSelected,
    RunRemembered,
    StepsCommitted,
    WorkerLeasing,
    WorldChanged,
)
from reknit.job.leases.progress import describe_resumed
from reknit.job.report import reducer as report_reducer
from reknit.job.report.timeline import Timeline
from reknit.job.run.memory import remember
from reknit.job.status.reducer import apply_event, apply_heartbeat
from reknit.job.status.status import GONE, Status

from .outcome import Failures
from .progress import (
    MODE_LINES,
    WaitingNotices,
    grace_warning,
    has_throughput,
    is_in_progress,
    line_of,
    live_line,
    pause_reason,
    progress_bar,
    progress_key,
    restart_mode_line,
)

# Seconds between progress lines in ring mode when there is no progress bar.
_LOG_INTERVAL = 30.0
# Seconds between progress lines in restart mode, where they interrupt the output of the script.
_RESTART_MODE_LOG_INTERVAL = 60.0
# Seconds after which a run that is still starting gets a progress line.
_STARTUP_NOTICE_DELAY = 10.0
# Seconds between checks of whether the dashboard's address has changed.
_DASHBOARD_CHECK_INTERVAL = 5.0
# Seconds for which the summary of a run waits for the whole event log.
_TIMELINE_TIMEOUT = 3.0
# In jobs with up to this many workers, each launcher subscribes to all heartbeats.
_SMALL_JOB_WORKERS = 64


class RunObserver:
    """Maintains a job's status from events and heartbeats, and displays it for `reknit run`.

    The launcher drives the observer from its event loop, in this order:

    1. `take_part_in` selects the run. Until then, `spec` is an empty placeholder.
    2. `on_event` receives the stored events, and rebuilds the status without printing them.
    3. The launcher sets `live`, after which `on_event` also prints. While the agent runs, the
       launcher calls `show` and `subscribe_heartbeats` periodically.
    4. `find_unannounced_checkpoint` and `complete_timeline` prepare the final summary.

    If a competing run displaces the selected one, the sequence starts again. The launcher writes
    `live`, `is_abridged` and `is_leaving`, and only reads the other attributes.

    Attributes:
        node: The name of this node, which `take_part_in` sets.
        event_log: The incarnation of the latest event log that has opened this node's run.
        recovery_state: What a new event log would need to continue the run.
        live: False while past events are replayed, which are not displayed.
        is_abridged: Whether `timeline` lacks periodic events from before this launcher started.
        run_finished: Set when this node's run has finished.
        has_joined: Whether this node's agent has joined the job.
        agent_left: The event with which this node's agent left.
        was_removed: Whether an operator made the latest request to drain a part of this node.
        is_leaving: Whether this node has received a signal, and therefore waits for no other node.
    """

    def __init__(self, job: str, screen: Screen, plane: ControlPlane, grace: float) -> None:
        self.status = Status(job)
        self.failures = Failures()
        self.timeline = Timeline()
        self.node = ""
        self.event_log = ""
        self.recovery_state = RunRemembered(spec=JobSubmitted(run="", script=""))
        self.live = False
        self.is_abridged = False
        self.run_finished = asyncio.Event()
        self.has_joined = False
        self.agent_left: AgentLeft | None = None
        self.was_removed = False
        self.is_leaving = False

        self._screen = screen
        self._plane = plane
        self._grace = grace
        # Whether a later run has started, whose events are ignored.
        self._has_next_run = False

        # These values keep notices from being repeated.
        self._last_save_exceeded_grace = False
        self._dashboard: str | None = None
        self._next_dashboard_check = 0.0
        self._mode_shown = False
        self._has_seen_workers_start = False
        self._waiting_notices = WaitingNotices()

        # The progress line of ring mode.
        self._subscribed_members: set[str] = set()
        self._has_seen_live_step = False
        self._next_line_at = time.monotonic() + _STARTUP_NOTICE_DELAY
        self._logged_progress: tuple[object, ...] = ()
        self._logged_throughput = False

        # The progress line of restart mode.
        self._next_sample_at = time.monotonic() + _RESTART_MODE_LOG_INTERVAL
        self._sampled_line: str | None = None
        self._heartbeat_subscription: Subscriber | None = None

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
        self.live = False
        self.run_finished.clear()
        self._has_next_run = False
        self._reset_for_log(event_log)

    def _reset_for_log(self, event_log: str) -> None:
        self.event_log = event_log
        self.is_abridged = False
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
        if self.live:
            self._on_live_event(event, before)

    def _on_live_event(self, event: Event, before: Status) -> None:
        match event:
            case CheckpointCommitted():
                self._on_committed(event)
            case DrainRequested():
                self._on_drain(event)
            case StepsCommitted():
                self._has_seen_live_step = True
            case AgentJoined(node=self.node):
                self.has_joined = True
            case AgentLeft(node=self.node):
                # `arrival` is set only if another process reports the agent's exit.
                is_from_agent = not event.arrival
                if is_from_agent:
                    self.agent_left = event

        self._show_mode()
        if not self._is_routine(event, before):
            self._print_event(event, before)

    def _print_event(self, event: Event, before: Status) -> None:
        awaited = False
        if isinstance(event, WorldChanged):
            awaited = self._waiting_notices.record_if_due(event.awaiting, time.monotonic())
        elif isinstance(event, WorkerLeasing):
            message = describe_resumed(before.leases, self.status.leases)
            if message:
                self._screen.note(message, "yellow")

        line = line_of(event, slots=self.status.slots, awaited=awaited, committed=before.committed)
        if line is not None:
            self._screen.note(*line)

    def _on_committed(self, checkpoint: CheckpointCommitted) -> None:
        warning = grace_warning(checkpoint, self._grace)
        if warning is not None and not self._last_save_exceeded_grace:
            self._screen.note(warning, "yellow")
        self._last_save_exceeded_grace = warning is not None

    def _on_drain(self, event: DrainRequested) -> None:
        # A worker's ID consists of its node's name and a number.
        node_of_worker, _, _ = event.target.rpartition("-")
        is_own_worker = event.target not in self.status.nodes and node_of_worker == self.node
        if event.target == self.node or is_own_worker:
            self.was_removed = not (event.alert or event.replace)

    def _is_routine(self, event: Event, before: Status) -> bool:
        """Return whether an event is expected or redundant, and need not be printed."""
        match event:
            case CheckpointCommitted():
                # A successful save is reported only if it follows failed ones.
                return not before.saving.failures
            case CheckpointFailed():
                # Another writer may have reported this failure, or it may not be a real failure.
                return self.status.saving.failures == before.saving.failures
            case ReductionSelected():
                return event.run != self.spec.run
            case WorldChanged():
                return self._is_routine_membership_change(event)
        return False

    def _is_routine_membership_change(self, event: WorldChanged) -> bool:
        """Return whether to hide a membership change, and record the first start of the workers.

        Hidden are generations that a lost event log assigned, a wait for nodes while this node is
        leaving, and the startup of a single-node job without failures.
        """
        if event.generation < self.spec.generation_base:
            return True
        if event.mode == "restart" and event.awaiting and self.is_leaving:
            return True
        if self._has_seen_workers_start:
            return False
        self._has_seen_workers_start = event.status == "running"
        return self.spec.max_nodes == 1 and not event.removed and not event.restarts

    def _show_mode(self) -> None:
        if not self._mode_shown and self.status.run == self.spec.run:
            self._mode_shown = True
            self._screen.note(MODE_LINES[self.status.mode])

    async def subscribe_heartbeats(self, bus: Bus) -> None:
        """Subscribe to heartbeats.

        In a large job, subscribe only to this node's workers, to limit the message rate.
        """
        if self.spec.mode != "ring":
            await self._subscribe_while_line_is_due(bus)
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

    async def _subscribe_while_line_is_due(self, bus: Bus) -> None:
        """Receive this node's heartbeats only while a progress line is due, to save wakeups."""
        is_due = time.monotonic() >= self._next_sample_at
        if is_due and self._heartbeat_subscription is None and bus.connected:
            self._heartbeat_subscription = await bus.subscribe_heartbeats(
                self._log_sample, job=self.status.job, member=self.node
            )
        elif not is_due and self._heartbeat_subscription is not None:
            await self._heartbeat_subscription.stop()
            self._heartbeat_subscription = None

    def _log_sample(self, _job: str, heartbeat: AnyHeartbeat) -> None:
        """Print a progress line in restart mode if this node's ranks have made progress."""
        now = time.monotonic()
        if now < self._next_sample_at:
            return
        self._next_sample_at = now + _RESTART_MODE_LOG_INTERVAL
        if not isinstance(heartbeat, NodeHeartbeat) or heartbeat.progress is None:
            return
        # The status ignores the heartbeats of ranks that are being stopped, and would give the step
        # of their start.
        line = restart_mode_line(dataclasses.replace(self.status, reported=heartbeat.progress))
        if line and line != self._sampled_line:
            self._sampled_line = line
            self._screen.note(line)

    def show(self) -> None:
        """Update the progress bar, or print a progress line if one is due."""
        self._show_dashboard()
        # In restart mode, ranks write directly to the terminal, and may draw their own bars or run
        # a debugger.
        if self.status.finished is not None or self.status.mode != "ring":
            self._screen.status("")
            return
        screen = self._screen
        started = self._has_seen_live_step or is_in_progress(self.status)
        if screen.live:
            screen.status(
                progress_bar(self.status, screen.width, started=started, unicode=screen.unicode)
            )
        else:
            screen.status("")
            self._log_progress(started=started)

    def _show_dashboard(self) -> None:
        """Print the dashboard's address, and again if a restart of the monitor has changed it."""
        now = time.monotonic()
        if now < self._next_dashboard_check:
            return
        message = self._plane.poll_dashboard_message()
        if message is None:
            return

        self._next_dashboard_check = now + _DASHBOARD_CHECK_INTERVAL
        if message.text != self._dashboard:
            self._dashboard = message.text
            color: Color = "" if message.is_available else "yellow"
            self._screen.note(message.text, color)

    def _log_progress(self, *, started: bool) -> None:
        """Print a progress line as soon as training has started, and then at intervals."""
        now = time.monotonic()
        just_started = not self._logged_throughput and has_throughput(self.status)
        if now < self._next_line_at and not just_started:
            return

        awaiting = pause_reason(self.status)
        progress = progress_key(self.status, started=started)
        if awaiting:
            should_print = self._waiting_notices.record_if_due(awaiting, now)
        else:
            should_print = progress != self._logged_progress
        if should_print:
            self._logged_progress = progress
            self._next_line_at = now + _LOG_INTERVAL
            if just_started:
                self._logged_throughput = True
            self._screen.note(live_line(self.status, started=started))

    async def find_unannounced_checkpoint(self) -> None:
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
        if not self.is_abridged:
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
