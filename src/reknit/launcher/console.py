"""The output of `reknit run` during a run: a line for each notable event, and the progress."""

from __future__ import annotations

import re
import shlex
import time

from reknit._utils import printed_tracebacks
from reknit._utils.formatting import format_count
from reknit._utils.output import Screen
from reknit.checkpoint.manifest import run_of
from reknit.config.child_process_env import REDRAWN
from reknit.deploy.control_plane import ControlPlane
from reknit.events import (
    Alert,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRestored,
    Event,
    JobScaled,
    JobSubmitted,
    LeaseLoopChanged,
    MilestoneReached,
    NodeProgress,
    ReductionSelected,
    SizeLimited,
    StepsCommitted,
    WorkerFailed,
    WorldChanged,
)
from reknit.job.leases.progress import describe_resumed, progress_of, short_summaries
from reknit.job.status.cluster import GONE
from reknit.job.status.model import Status
from reknit.job.status.report import ProgressReport
from reknit.job.status.reporting import metrics_of, progress_report
from reknit.job.status.text import (
    ADD_WORKERS_HINT,
    describe_group_size,
    describe_reduction,
    format_collective_rate,
    format_metric,
    format_step_time,
    format_worker_counts,
)

REPEAT_INTERVAL = 60.0  # Seconds after which an unchanged "waiting for" notice is repeated.
_LOG_INTERVAL = 30.0  # Seconds between a ring's progress lines when there is no progress bar.
_STARTUP_NOTICE_DELAY = 10.0
_DASHBOARD_CHECK_INTERVAL = 5.0
_MAX_METRICS_IN_LINE = 4
_BAR_INCREMENT = 10  # Large increments keep the bar still when the numbers change in width.
_MAX_BAR_WIDTH = 30
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
# Another message, a traceback or the summary has the same information as these alerts.
_REDUNDANT_ALERTS = {
    "job-failed",
    "worker-failed",
    "node-lost",
    "insufficient-workers",
    "checkpoint-failed",
    "resume-differs",
}


class Console(Screen):
    """Displays the model of a job. Its own state only records what it has already printed."""

    def __init__(self, grace: float, *, is_quiet: bool = False) -> None:
        super().__init__()
        self.is_quiet = is_quiet  # Another node prints the messages about the job.
        self.is_leaving = False  # This node waits for no other node.
        self.checkpoint_warning = ""  # It is printed once the script is known to use `State`.
        self.printed_tracebacks = printed_tracebacks.create()
        self._grace = grace
        self._has_shown_mode = self._has_shown_throughput = False
        self._have_workers_started = self._has_trained = self._was_save_slow = False
        self._is_eviction_deferred = False  # Its line waits for the cause of the death.
        self._has_shown_follow_command = False
        self._awaited = self._dashboard = ""
        self._awaited_at = self._next_dashboard_check = 0.0
        self._progress: object = None
        self._worker_bar = ""  # The progress bar that a script has drawn last.
        self._next_worker_bar_at = time.monotonic() + _LOG_INTERVAL
        self._next_progress_at = time.monotonic() + _STARTUP_NOTICE_DELAY

    def notify(self, text: str, /, *, warning: bool = False) -> None:
        """Print a message."""
        self.note(text, "yellow" if warning else "")

    def warn(self, text: str) -> None:
        """Print a highlighted message."""
        self.note(text, "yellow")

    def on_agent_output(self, _name: str, is_stderr: bool, lines: list[str]) -> None:
        """Print the agent's lines above the progress bar."""
        write = self.err if is_stderr else self.out
        for line in lines:
            if line.startswith(REDRAWN):
                self._on_worker_bar(_ESCAPE_SEQUENCE.sub("", line.removeprefix(REDRAWN)).rstrip())
            else:
                self._worker_bar = ""  # This line may be the bar's final state.
                write(line)

    def _on_worker_bar(self, line: str) -> None:
        _worker, _, text = line.partition(" ")
        self._worker_bar = line if text else ""
        if text and not self.live and (now := time.monotonic()) >= self._next_worker_bar_at:
            self._next_worker_bar_at = now + _LOG_INTERVAL
            self.err(line)

    # --- Events ---

    def on_event(self, event: Event, spec: JobSubmitted, before: Status, status: Status) -> None:  # noqa: C901, PLR0912 - one case per event
        """Print a new event unless it is routine. `before` is a shallow copy of the old status."""
        if self.is_quiet:
            return
        if not self._has_shown_mode and status.run == spec.run:
            self._has_shown_mode = True
            self.note(mode_line(spec))
        if self.checkpoint_warning and (spec.mode == "ring" or isinstance(event, MilestoneReached)):
            self.warn(self.checkpoint_warning)
            self.checkpoint_warning = ""
        is_change = isinstance(event, WorldChanged)
        if self._is_eviction_deferred and (is_change or not status.deaths.awaited):
            self._is_eviction_deferred = False
            if world := (before if is_change else status).world:
                self._show_ring(world, status.slots)
        match event:
            # An earlier generation predates the loss of the event log.
            case WorldChanged() if event.generation >= spec.generation_base:
                self._show_membership(event, spec, status)
            case WorkerFailed(is_root_cause=True):
                is_new = printed_tracebacks.add(self.printed_tracebacks, event.traceback)
                details = _indented(event.traceback) if is_new else ""
                self.note(f"root cause: {event.error}{details}", "red")
            case StepsCommitted():
                self._has_trained = True
            case CheckpointCommitted():
                self._warn_of_slow_save(event)
                if before.saving.failures:
                    self.note(f"saved a checkpoint at step {event.step}: {event.path}")
            # Another writer may have reported this failure, or it may not be a real failure.
            case CheckpointFailed() if status.saving.failures != before.saving.failures:
                self.warn(f"checkpoint failed: {event.reason}")
            case CheckpointRestored():
                self._show_restore(event, before.ring.committed)
            case LeaseLoopChanged() if text := describe_resumed(before.leases, status.leases):
                self.warn(text)
            case ReductionSelected(run=spec.run):
                self.note(describe_reduction(len(event.servers), event.reason))
            case SizeLimited(reason=str(reason)):
                self.warn(reason)
            case JobScaled():
                self.note(f"received a request to scale to {format_worker_counts(event.workers)}")
            case Alert() if event.alert not in _REDUNDANT_ALERTS:
                self._show_alert(event)

    def _show_membership(self, world: WorldChanged, spec: JobSubmitted, status: Status) -> None:
        if not self._have_workers_started:
            self._have_workers_started = world.status == "running"
            if spec.max_nodes == 1 and not world.removed and not world.restarts:
                return  # A single-node job is starting without failures.
        if any(name in status.deaths.awaited for name in world.removed):
            self._is_eviction_deferred = True
        elif world.mode == "ring":  # The model may have completed the reason.
            self._show_ring(status.world or world, status.slots)
        elif world.awaiting and self.is_leaving:
            return
        elif world.status == "running":
            if world.request:
                self.warn(f"{world.reason}; this has recurred, so the step is skipped")
            elif fault := world.numerical_checks.replay:
                action = f"rolling back to step {fault.good_step} and checking each repeated step"
                self.warn(f"{world.reason}; {action}")
            else:
                self.notify(world.reason, warning=bool(world.removed))
        elif world.retry_at is not None:
            self.warn(world.reason)
        elif world.awaiting:
            self.warn(f"waiting for {world.awaiting}")

    def _show_ring(self, world: WorldChanged, slots: int) -> None:
        shows_wait = self._record_wait(world.awaiting, time.monotonic())
        if world.status == "running":  # The reason already ends with the number of workers.
            self.note(world.reason, "yellow" if world.removed else "cyan")
        elif world.status == "finished":
            return  # The summary reports this.
        elif world.members or world.removed:
            size = f" with {describe_group_size(world.members, slots)}" if world.members else ""
            wait = f", waiting for {world.awaiting}" if shows_wait else ""
            self.warn(f"{world.reason}; paused{size}{wait}")
        elif shows_wait:
            self.note(f"waiting for {world.awaiting}")

    def _record_wait(self, awaited: str, now: float) -> bool:
        """Return whether a "waiting for" notice is new or due to be repeated."""
        if not awaited or (awaited == self._awaited and now < self._awaited_at + REPEAT_INTERVAL):
            return False
        self._awaited, self._awaited_at = awaited, now
        return True

    def _warn_of_slow_save(self, save: CheckpointCommitted) -> None:
        is_slow = save.seconds > self._grace
        if is_slow and not self._was_save_slow:
            self.warn(
                f"warning: the checkpoint of step {save.step} took {save.seconds:.1f} s, but "
                f"--grace is {self._grace:g} s, so a stop or preemption could not save; raise "
                "--grace and your scheduler's grace period"
            )
        self._was_save_slow = is_slow

    def _show_restore(self, event: CheckpointRestored, committed: int) -> None:
        skipped = "".join(f"; skipped {reason}" for reason in event.skipped)
        if event.checkpoint:
            text = f"restored from checkpoint {event.checkpoint} (step {event.step}"
            if (run := run_of(event.checkpoint)) and run != event.run:
                text += f", from run {run}"
            if event.counted >= 0:
                text += f", saved as step {event.counted} with a different batch size"
            self.note(f"{text}){skipped}", "yellow" if skipped else "cyan")
        elif event.memory or event.step:
            source = "a state that the script loaded"
            if event.memory:
                source = f"an in-memory snapshot that {event.worker} loaded{skipped}"
            self.note(f"resumed at step {event.step} from {source}", "cyan")
        elif skipped or committed:
            cause = "is usable" if skipped else "was written"
            loss = f" and discarding {committed} earlier steps" if committed else ""
            self.warn(f"no checkpoint {cause}; starting at step 0{loss}{skipped}")

    def _show_alert(self, alert: Alert) -> None:
        if alert.severity == "info" and alert.alert != "straggler":
            return
        if alert.state == "cleared":
            self.note(f"resolved: {alert.alert} ({alert.subject})")
            return
        hint = f" ({alert.suggestion})" if alert.suggestion else ""
        text = f"{alert.severity}: {alert.alert}: {alert.reason}{hint}{_indented(alert.details)}"
        self.note(text, "red" if alert.severity == "critical" else "yellow")

    def announce_stop(
        self,
        spec: JobSubmitted,
        reason: str | None,
        peers: set[str],
        key: str,
        *,
        hosts_broker: bool,
    ) -> None:
        """Print what a stop signal means for this node and for the other nodes that respond."""
        if self.is_quiet:
            return
        if spec.mode != "ring":
            text = (
                f"{reason}: stopping the ranks on this node (they have {self._grace:g} s to exit; "
                "pressing Ctrl-C now kills them, even during a save)"
            )
            if peers and spec.may_resize:
                text += (
                    "; any nodes that remain restart their ranks when enough nodes are available"
                )
                if hosts_broker:
                    text += " and the broker, which runs on this node, is reachable"
            self.note(text)
            return
        names = ", ".join(sorted(peers))
        action = "saving a checkpoint and stopping"
        if len(peers) >= spec.min_nodes:
            action = f"draining this node; training continues on {names}, unless all nodes leave"
            if hosts_broker:
                self.warn(
                    "this node runs the broker, so no other node can join until it is started again"
                )
        elif peers:
            action += f"; training pauses on {names} until more nodes join"
        self.note(f"{reason}: {action} (up to {self._grace:g} s; press {key} to stop immediately)")

    # --- Progress ---

    def refresh(self, status: Status, plane: ControlPlane, now: float) -> None:
        """Show a ring's progress, and the dashboard's address whenever it changes."""
        if self.is_quiet:
            return
        if status.spec and status.spec.fails_over and not self._has_shown_follow_command:
            self._has_shown_follow_command = True
            flags = ["--job", status.job, "--checkpoint-dir", status.spec.checkpoint_dir]
            self.notify(f"to watch from any machine, run `reknit dashboard {shlex.join(flags)}`")
        if now >= self._next_dashboard_check and (message := plane.poll_dashboard_message()):
            self._next_dashboard_check = now + _DASHBOARD_CHECK_INTERVAL
            if message.text != self._dashboard:
                self._dashboard = message.text
                self.notify(message.text, warning=not message.is_available)
        bar = self._worker_bar if status.mode == "ring" else ""
        # In restart mode, the ranks own the terminal, and may draw bars or run a debugger.
        if status.mode == "ring" and not status.finished:
            started = self._has_trained or is_in_progress(status)
            if not self.live:
                self._log_ring_progress(status, now, started=started)
            elif started or status.ringless or not bar:  # The setup may show a download instead.
                bar = progress_bar(status, self.width, started=started, unicode=self.unicode)
        self.status(bar)

    def _log_ring_progress(self, status: Status, now: float, *, started: bool) -> None:
        """Print a line as soon as training has started, and then at intervals if it has changed."""
        is_first = not self._has_shown_throughput and bool(_ring_progress(status).rate)
        if now < self._next_progress_at and not is_first:
            return
        world, progress = status.world, progress_key(status, started=started)
        if world and world.status == "paused" and world.awaiting and not status.ringless:
            is_due = self._record_wait(world.awaiting, now)
        else:
            is_due = progress != self._progress
        if is_due:
            self._progress, self._next_progress_at = progress, now + _LOG_INTERVAL
            self._has_shown_throughput |= is_first
            self.note(live_line(status, started=started))

    def show_rank_progress(self, reported: NodeProgress) -> None:
        """Print the progress in restart mode, if it has changed."""
        line = restart_mode_line(reported)
        if line and line != self._progress:
            self._progress = line
            self.note(line)


def mode_line(spec: JobSubmitted) -> str:
    """Return the first message of a run, which describes what follows a failure."""
    if spec.mode == "ring":
        return "ring mode: after a failure, any surviving workers continue, and lose no step"
    condition = "a Trainer is attached" if spec.attach else "the script uses reknit.State"
    if spec.max_restarts == 0:
        line = "restart mode: a failure ends the job (--max-restarts 0)"
    elif spec.known_to_resume:
        line = (
            f"restart mode: after a failure, all ranks restart; unless {condition}, the script "
            "must load its own checkpoint"
        )
    else:
        line = (
            f"restart mode: once {condition}, it resumes after a failure; until "
            "then, a failure ends the job (see --max-restarts)"
        )
    if spec.may_resize and not spec.known_to_resume:
        line += "; the ranks restart when nodes join or leave"
    return line


def restart_mode_line(reported: NodeProgress) -> str:
    """Describe the progress of a run in restart mode. The line is empty if nothing is known."""
    parts = []
    if reported.step is not None:
        parts.append(f"step {reported.step}")
    loss_first = sorted(
        metrics_of(reported.metrics).items(), key=lambda metric: metric[0] != "loss"
    )
    metrics = loss_first[:_MAX_METRICS_IN_LINE]
    parts += [format_metric(name, value) for name, value in metrics]
    if reported.step_seconds is not None:
        parts.append(format_step_time(reported.step_seconds))
    if reported.step is None and reported.collective_rate is not None:
        parts.append(format_collective_rate(reported.collective_rate))
    if reported.snapshot_step is not None:
        parts.append(f"snapshot of step {reported.snapshot_step}")
    return "  ".join(parts)


def is_in_progress(status: Status) -> bool:
    """Return whether the heartbeats of a ring's current members show that it is training.

    A worker that has not restored its state does not count, because it may find no checkpoint.
    """
    members = status.world.members if status.world else ()
    incarnations = {member.worker: member.incarnation for member in members}
    return any(
        worker.heartbeat.committed > 0 or not status.ring.committed
        for worker in status.members
        if worker.heartbeat and incarnations.get(worker.worker) == worker.incarnation
    )


def progress_bar(status: Status, width: int, *, started: bool = True, unicode: bool = True) -> str:
    """Format a ring's progress line, with a bar if the total is known and the bar fits."""
    text = live_line(status, started=started)
    if width - len(text) <= _BAR_INCREMENT:
        text = live_line(status, started=started, compact=True)
    done = _ring_progress(status).committed or 0
    total = status.steps if started else 0
    if status.ringless:
        leases = progress_of(status.leases)
        done = sum(lease.done for lease in leases)
        total = sum(lease.shards for lease in leases)
    length = min(_MAX_BAR_WIDTH, (width - len(text) - 1) // _BAR_INCREMENT * _BAR_INCREMENT)
    if not total or length <= 0:
        return text
    full, empty = "█░" if unicode else "#-"
    bar = full * (length * min(done, total) // total)
    return f"{bar.ljust(length, empty)} {text}"


def live_line(status: Status, *, started: bool = True, compact: bool = False) -> str:
    """Describe a ring's progress. Until it has `started`, the status may list earlier workers."""
    world = status.world
    states = [worker.state for worker in status.workers.values() if worker.state not in GONE]
    present = format_worker_counts(len(states))
    if status.ringless:  # The job only processes leased work items.
        return "  ".join([*short_summaries(progress_of(status.leases)), present])
    if not world:
        ready = states.count("ready") + states.count("active")
        return f"{status.state}: {present}, {ready} ready" if states else status.state

    ready = states.count("ready") + states.count("syncing")
    joining = ready + states.count("starting")
    # The membership is published as running before its workers have completed a step.
    if not started and not status.finished and (world.status == "running" or "starting" in states):
        line = (
            f"starting: {format_worker_counts(joining)}, {ready} ready" if joining else "starting"
        )
        if status.ring.committed:
            part = f"{status.ring.committed} of " if status.steps else ""
            steps = format_count(status.steps or status.ring.committed, "step")
            line += f"; {part}{steps} already committed"
        return line
    waiting = f"waiting for {world.awaiting or 'workers'}"
    if status.workers and not joining:
        waiting += f" ({ADD_WORKERS_HINT})"
    if not world.members and not status.ring.committed:
        return waiting

    size = describe_group_size(world.members, status.slots)
    if syncing := states.count("syncing"):
        size += f", {syncing} syncing"
    line, state = _training_line(status, size, compact=compact), status.state
    if state == "paused" and world.awaiting:
        line += f"  paused: {waiting}"
    elif state == "degraded":
        line += f"  degraded: {status.degraded_reason}"
    elif state not in ("running", "starting"):
        line += f"  {state}"
    return line


def _training_line(status: Status, size: str, *, compact: bool) -> str:
    progress = _ring_progress(status)
    step = progress.committed or 0
    if not step and status.spec and status.spec.resume and status.saving.restored is None:
        return f"restoring the saved state  {size}"
    total = status.steps
    line = f"step {step}/{total}" if total else f"step {step}"
    epochs = status.terms.epochs if status.terms else 0
    if status.member_heartbeats and not compact and epochs > 1 and status.steps_per_epoch:
        epoch = min(max(step - 1, 0) // status.steps_per_epoch + 1, epochs)
        line += f"  epoch {epoch}/{epochs}" if total else f"  epoch {epoch}"
    if progress.loss is not None or not progress.loss_finite:
        line += f"  {format_metric('loss', progress.loss)}"
    if progress.rate:
        line += f"  {progress.rate:,.0f} samples/s"
    line += f"  {size}"
    if progress.seconds_left is not None and status.state in ("running", "degraded"):
        minutes, seconds = divmod(round(progress.seconds_left), 60)
        clock = f"{minutes // 60}:{minutes % 60:02}" if minutes >= 60 else minutes
        line += f"  {clock}:{seconds:02} left"
    return line


def progress_key(status: Status, *, started: bool = True) -> tuple[object, ...]:
    """Return the values whose change is worth a new progress line."""
    startup = None
    if not status.members or not started:
        startup = sorted(worker.state == "starting" for worker in status.workers.values())
    step = _ring_progress(status).committed
    tenths = [10 * lease.done // lease.shards for lease in progress_of(status.leases)]
    return status.state, status.world and status.world.generation, step, startup, started, tenths


def _ring_progress(status: Status) -> ProgressReport:
    return progress_report(status, time.monotonic())


def _indented(text: str) -> str:
    return "".join(f"\n  {line}" for line in text.splitlines())
