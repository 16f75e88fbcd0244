"""Formats the progress bar of `reknit run` and its one-line notices about events."""

from __future__ import annotations

from reknit._utils.formatting import format_count
from reknit._utils.output import Color
from reknit.checkpoint.manifest import run_of
from reknit.events import (
    Alert,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRestored,
    Event,
    JobScaled,
    JobSubmitted,
    ReductionSelected,
    SizeLimited,
    WorkerFailed,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.job.leases.progress import progress_of, short_summaries
from reknit.job.status.cluster import GONE, WorkerStatus
from reknit.job.status.json_report import metrics_of
from reknit.job.status.model import Status
from reknit.job.status.text import (
    ADD_WORKERS_HINT,
    describe_group_size,
    describe_reduction,
    format_collective_rate,
    format_metric,
    format_step_time,
    format_worker_counts,
)

_REDUNDANT_ALERTS = frozenset(
    {"job-failed", "worker-failed", "insufficient-workers", "checkpoint-failed", "resume-differs"}
)
"""Alerts that are not printed, because another message, a traceback or the final summary has the
same information.
"""

_MAX_METRICS_IN_LINE = 4
_BAR_INCREMENT = 10
_MIN_BAR_WIDTH = _BAR_INCREMENT
_MAX_BAR_WIDTH = 30

# Alerts whose informational variants are printed too.
_PRINTED_INFO_ALERTS = frozenset({"straggler"})


def mode_line(spec: JobSubmitted) -> str:
    """Return the first message of a run, which says what follows a failure."""
    if spec.mode == "ring":
        return (
            "ring mode: after a failure, the other workers finish the current step, and no step "
            "is lost"
        )
    if spec.max_restarts == 0:
        line = "restart mode: a failure ends the job (--max-restarts 0)"
    elif spec.known_to_resume:
        line = "restart mode: after a failure, all ranks restart, and the script resumes"
    else:
        condition = "a Trainer is attached" if spec.attach else "the script uses reknit.State"
        line = (
            f"restart mode: once {condition}, it resumes after a failure; until "
            "then, a failure ends the job (see --max-restarts)"
        )
    if spec.may_resize and not spec.known_to_resume:
        line += "; the ranks restart when nodes join or leave"
    return line


def is_in_progress(status: Status) -> bool:
    """Return whether training is in progress, based on the heartbeats of the job's current workers.

    A restarted worker does not count until it has rejoined. Neither does a worker that has not
    restored its state yet, because it may find no checkpoint and start at step 0.
    """
    if status.world is None:
        return False

    incarnations = {(member.worker, member.incarnation) for member in status.world.members}
    for worker in status.members:
        if worker.heartbeat is None or (worker.worker, worker.incarnation) not in incarnations:
            continue
        if worker.heartbeat.committed > 0 or not status.committed:
            return True
    return False


def live_line(status: Status, *, started: bool = True, compact: bool = False) -> str:
    """Describe a run's step, loss, throughput and number of workers in one line.

    Pass `started=False` until training is known to be in progress, because `status` may still list
    the workers of an earlier launch. `compact` omits the epoch, for narrow terminals.
    """
    world = status.world
    states = [worker.state for worker in status.workers.values()]
    present = sum(state not in GONE for state in states)
    if status.ringless:  # The job only processes leased work items, and does not train.
        leases = short_summaries(progress_of(status.leases))
        return "  ".join([*leases, format_worker_counts(present)])
    if world is None:
        if not present:
            return status.state
        ready = states.count("ready") + states.count("active")
        return f"{status.state}: {format_worker_counts(present)}, {ready} ready"

    # The membership is published as running before its workers have completed a step.
    expects_steps = world.status == "running" or "starting" in states
    if expects_steps and not started and status.finished is None:
        return _starting_line(status)
    if not world.members and not status.committed:
        return f"waiting for {world.awaiting or 'workers'}{_add_workers_hint(status)}"
    return _training_line(status, world, compact=compact)


def _training_line(status: Status, world: WorldChanged, *, compact: bool) -> str:
    leader = _leading_heartbeat(status)
    committed = _committed_steps(status)
    step = f"step {committed}"
    if status.steps:
        step += f"/{status.steps}"
    parts: list[str | None] = [step]
    if leader is not None and not compact:
        parts.append(_describe_epoch(status, committed))

    loss = status.losses.latest
    if leader is not None and leader.loss is not None:
        loss = leader.loss
    if loss is not None:
        parts.append(f"loss {loss:.4g}")
    if leader is not None and leader.rate > 0:
        parts.append(f"{leader.rate:,.0f} samples/s")

    workers = describe_group_size(world.members, status.slots)
    syncing = sum(worker.state == "syncing" for worker in status.workers.values())
    if syncing:
        workers += f", {syncing} syncing"
    parts.append(workers)

    can_estimate = bool(status.steps) and status.state in {"running", "degraded"}
    if can_estimate and leader is not None and leader.step_seconds > 0:
        remaining_steps = max(status.steps - committed, 0)
        parts.append(f"{_format_time_left(remaining_steps * leader.step_seconds)} left")
    parts.append(_describe_unusual_state(status, world))
    return "  ".join(part for part in parts if part is not None)


def _describe_epoch(status: Status, committed: int) -> str | None:
    """Describe the epoch of the last completed step, if the run has several epochs."""
    if status.terms is None or status.terms.epochs <= 1 or not status.steps_per_epoch:
        return None
    epoch = max(committed - 1, 0) // status.steps_per_epoch + 1
    text = f"epoch {min(epoch, status.terms.epochs)}"
    if status.steps:
        text += f"/{status.terms.epochs}"
    return text


def _describe_unusual_state(status: Status, world: WorldChanged) -> str | None:
    if status.state in {"running", "starting"}:
        return None
    if status.state == "paused" and world.awaiting:
        return f"paused: waiting for {world.awaiting}{_add_workers_hint(status)}"
    if status.state == "degraded" and status.degraded_reason:
        return f"degraded: {status.degraded_reason}"
    return status.state


def restart_mode_line(status: Status) -> str:
    """Describe the progress of a run in restart mode. The line is empty if nothing is known."""
    reported = status.reported
    parts = []
    if reported.step is not None:
        parts.append(f"step {reported.step}")
    loss_first = sorted(metrics_of(status).items(), key=lambda metric: metric[0] != "loss")
    metrics = loss_first[:_MAX_METRICS_IN_LINE]
    parts += [format_metric(name, value) for name, value in metrics]
    if reported.step_seconds is not None:
        parts.append(format_step_time(reported.step_seconds))
    if reported.step is None and reported.collective_rate is not None:
        parts.append(format_collective_rate(reported.collective_rate))
    if reported.snapshot_step is not None:
        parts.append(f"snapshot of step {reported.snapshot_step}")
    return "  ".join(parts)


def progress_bar(status: Status, width: int, *, started: bool = True, unicode: bool = True) -> str:
    """Format a run's progress line, with a bar if the total is known and the bar fits."""
    text = live_line(status, started=started)
    if width - len(text) - 1 < _MIN_BAR_WIDTH:
        text = live_line(status, started=started, compact=True)
    if status.ringless:
        leases = progress_of(status.leases)
        done = sum(lease["done"] for lease in leases)
        total = sum(lease["shards"] for lease in leases)
    else:
        done = _committed_steps(status)
        total = status.steps if started else 0

    # The length changes only in large increments, so that the bar stays still when the numbers
    # change in width.
    length = min(_MAX_BAR_WIDTH, (width - len(text) - 1) // _BAR_INCREMENT * _BAR_INCREMENT)
    if not total or length <= 0:
        return text
    filled = length * min(done, total) // total
    full, empty = "█░" if unicode else "#-"
    return f"{full * filled}{empty * (length - filled)} {text}"


def has_throughput(status: Status) -> bool:
    """Return whether any worker has completed a training step and reported its throughput."""
    leader = _leading_heartbeat(status)
    return leader is not None and leader.rate > 0


def _leading_heartbeat(status: Status) -> WorkerHeartbeat | None:
    """Return the latest heartbeat of the worker that has completed the most training steps."""
    heartbeats = [worker.heartbeat for worker in status.members if worker.heartbeat]
    return max(heartbeats, key=lambda heartbeat: heartbeat.committed, default=None)


def _committed_steps(status: Status) -> int:
    """Return the number of committed steps.

    Heartbeats report them earlier than the event log does.
    """
    leader = _leading_heartbeat(status)
    if leader is None:
        return status.committed
    return max(status.committed, leader.committed)


def _format_time_left(seconds: float) -> str:
    """Format a duration as M:SS, or as H:MM:SS from one hour."""
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours}:{minutes:02}:{rest:02}"
    return f"{minutes}:{rest:02}"


def _joining_workers(status: Status) -> list[WorkerStatus]:
    """Return the workers that have started but have not joined the ring yet."""
    return [
        worker
        for worker in status.workers.values()
        if worker.state in {"starting", "ready", "syncing"}
    ]


def _add_workers_hint(status: Status) -> str:
    """Return a suffix that explains how to add a worker, unless one is already joining."""
    if _joining_workers(status) or not status.workers:
        return ""
    return f" ({ADD_WORKERS_HINT})"


def _starting_line(status: Status) -> str:
    line = "starting"
    if joining := _joining_workers(status):
        ready = sum(worker.state != "starting" for worker in joining)
        line += f": {format_worker_counts(len(joining))}, {ready} ready"
    if status.committed:
        # Scripts in restart mode do not report a total.
        if status.steps:
            steps = f"{status.committed} of {format_count(status.steps, 'step')}"
        else:
            steps = format_count(status.committed, "step")
        line += f"; {steps} already committed"
    return line


def pause_reason(status: Status) -> str | None:
    """Return what a paused run is waiting for, or None if the run is not paused."""
    if status.finished is not None or status.ringless:
        return None
    if status.world is None or status.world.status != "paused":
        return None
    return status.world.awaiting


def progress_key(status: Status, *, started: bool = True) -> tuple[object, ...]:
    """Return a tuple that summarizes a run's progress.

    A new progress line is logged only when the tuple changes.
    """
    startup = None
    if not status.members or not started:
        registered = sum(worker.state != "starting" for worker in status.workers.values())
        startup = (len(status.workers), registered)
    generation = status.world.generation if status.world else 0
    tenths = tuple(10 * lease["done"] // lease["shards"] for lease in progress_of(status.leases))
    return status.state, generation, _committed_steps(status), startup, started, tenths


def event_line(  # noqa: PLR0911 - one return per event type
    event: Event, *, slots: int = 0, show_wait_reason: bool = True, committed: int = 0
) -> tuple[str, Color] | None:
    """Return the console message for an event and its color, or None if it is not shown.

    Args:
        event: The event to describe.
        slots: Number of micro-batches per step, which determines how many workers are spares.
        show_wait_reason: Whether to mention what a paused run is waiting for.
        committed: Number of steps that were committed before the event.
    """
    match event:
        case WorkerFailed(is_root_cause=True):
            return f"root cause: {event.error}{_indented(event.traceback)}", "red"
        case WorldChanged(mode="restart"):
            return _restart_membership_line(event)
        case WorldChanged():
            return _ring_membership_line(event, slots, show_wait_reason=show_wait_reason)
        case CheckpointCommitted():
            return f"saved a checkpoint at step {event.step}: {event.path}", ""
        case CheckpointFailed():
            return f"checkpoint failed: {event.reason}", "yellow"
        case CheckpointRestored():
            return _restored_line(event, committed)
        case ReductionSelected():
            return describe_reduction(len(event.servers), event.reason), ""
        case SizeLimited(reason=str(reason)):
            return reason, "yellow"
        case JobScaled():
            return f"received a request to scale to {format_worker_counts(event.workers)}", ""
        case Alert() if _is_printed(event):
            return _alert_line(event)
    return None


def grace_warning(checkpoint: CheckpointCommitted, grace: float) -> str | None:
    """Return a warning if a checkpoint has taken longer than a stop would allow."""
    if checkpoint.seconds <= grace:
        return None
    return (
        f"warning: the checkpoint of step {checkpoint.step} took {checkpoint.seconds:.1f} s, but "
        f"--grace is {grace:g} s, so a stop or preemption could not save; raise --grace and your "
        "scheduler's grace period"
    )


def _restart_membership_line(world: WorldChanged) -> tuple[str, Color] | None:
    if world.status == "running":
        fault = world.numerical_checks.replay
        if fault is not None:
            action = f"rolling back to step {fault.good_step} and checking each repeated step"
            return f"{world.reason}; {action}", "yellow"
        color: Color = "yellow" if world.removed else ""
        return world.reason, color
    if world.retry_at is not None:
        return world.reason, "yellow"
    if world.awaiting:
        return f"waiting for {world.awaiting}", "yellow"
    return None


def _is_printed(alert: Alert) -> bool:
    if alert.alert in _PRINTED_INFO_ALERTS:
        return True
    return alert.severity != "info" and alert.alert not in _REDUNDANT_ALERTS


def _indented(text: str) -> str:
    return "".join(f"\n  {line}" for line in text.splitlines())


def _alert_line(alert: Alert) -> tuple[str, Color]:
    if alert.state == "cleared":
        return f"resolved: {alert.alert} ({alert.subject})", ""
    hint = f" ({alert.suggestion})" if alert.suggestion else ""
    text = f"{alert.severity}: {alert.alert}: {alert.reason}{hint}{_indented(alert.details)}"
    color: Color = "red" if alert.severity == "critical" else "yellow"
    return text, color


def _ring_membership_line(
    world: WorldChanged, slots: int, *, show_wait_reason: bool
) -> tuple[str, Color] | None:
    if world.status == "finished":
        return None  # The final summary reports this.
    if world.status == "running":  # The reason already ends with the number of workers.
        color: Color = "yellow" if world.removed else "cyan"
        return world.reason, color
    if not world.members and not world.removed:
        if not show_wait_reason:
            return None
        return f"waiting for {world.awaiting or 'workers'}", ""

    text = f"{world.reason}; paused"
    if world.members:
        text += f" with {describe_group_size(world.members, slots)}"
    if show_wait_reason and world.awaiting:
        text += f", waiting for {world.awaiting}"
    return text, "yellow"


def _restored_line(event: CheckpointRestored, committed: int) -> tuple[str, Color] | None:
    """Describe the state from which a ring resumes, or return None for an ordinary first start."""
    skipped = "".join(f"; skipped {reason}" for reason in event.skipped)
    if event.checkpoint:
        details = f"step {event.step}"
        run = run_of(event.checkpoint)
        if run and run != event.run:
            details += f", from run {run}"
        has_different_batch_size = event.counted >= 0
        if has_different_batch_size:
            details += f", saved as step {event.counted} with a different batch size"
        color: Color = "yellow" if skipped else "cyan"
        return f"restored from checkpoint {event.checkpoint} ({details}){skipped}", color

    if event.memory:
        source = f"an in-memory snapshot that {event.worker} loaded"
        return f"resumed at step {event.step} from {source}{skipped}", "cyan"
    if event.step:
        return f"resumed at step {event.step} from a state that the script loaded", "cyan"
    if not skipped and not committed:
        return None

    cause = "no checkpoint is usable" if skipped else "no checkpoint was written"
    text = f"{cause}; starting at step 0"
    if committed:
        text += f" and discarding {committed} earlier steps"
    return text + skipped, "yellow"


REPEAT_INTERVAL = 60.0  # Seconds after which an unchanged "waiting for" notice is repeated.


class WaitingNotices:
    """Rate-limits the "waiting for ..." messages of a paused run."""

    def __init__(self) -> None:
        self._text: str | None = None
        self._printed_at = 0.0

    def record_if_due(self, text: str, now: float) -> bool:
        """Return whether a message is new or due to be repeated, and record it if so."""
        is_recent = text == self._text and now - self._printed_at < REPEAT_INTERVAL
        if not text or is_recent:
            return False
        self._text = text
        self._printed_at = now
        return True
