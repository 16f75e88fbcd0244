"""Formats the progress bar of `reknit run` and its one-line notices about events.

All functions are pure.
"""

from __future__ import annotations

from reknit._utils.output import Color
from reknit.checkpoint import manifest
from reknit.events import (
    Alert,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRestored,
    Event,
    JobScaled,
    ReductionSelected,
    RingRepaired,
    SizeLimited,
    WorkerFailed,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.job.leases.progress import progress_of, short_summaries
from reknit.job.status.json_report import describe_reduction
from reknit.job.status.progress import (
    format_collective_rate,
    format_metric,
    format_step_time,
    metrics_of,
)
from reknit.job.status.status import GONE, Status, Worker
from reknit.job.status.worker_counts import (
    ADD_WORKERS_HINT,
    describe_group_size,
    format_worker_counts,
)

_REDUNDANT_ALERTS = frozenset(
    {"job-failed", "worker-failed", "insufficient-workers", "checkpoint-failed"}
)
"""Alerts that are not printed, because another message, a traceback or the final summary has the
same information.
"""

_MAX_METRICS_IN_LINE = 4
_MIN_BAR_WIDTH = 10
_MAX_BAR_WIDTH = 30

MODE_LINES = {
    "restart": (
        "restart mode: after a failure, all ranks restart from the last checkpoint or State "
        "snapshot"
    ),
    "ring": (
        "ring mode: after a failure, the other workers finish the current step, and no step is lost"
    ),
}

_ADVICE = frozenset({"straggler"})  # Alerts whose informational variants are printed too.


def is_in_progress(status: Status) -> bool:
    """Return whether training is in progress, based on the heartbeats of the job's current workers.

    A restarted worker does not count until it has rejoined. Neither does a worker that has not
    restored its state yet, because it may find no checkpoint and start at step 0.
    """
    incarnations = (
        {(m.worker, m.incarnation) for m in status.world.members} if status.world else set()
    )
    heartbeats = [
        w.heartbeat
        for w in status.members
        if w.heartbeat is not None and (w.worker, w.incarnation) in incarnations
    ]
    return any(heartbeat.committed > 0 or not status.committed for heartbeat in heartbeats)


def live_line(status: Status, *, started: bool = True, compact: bool = False) -> str:
    """Describe the progress of a run in one line, including the step, loss, throughput and number of workers.

    Pass `started=False` until training is known to be in progress, because `status` may still list
    the workers of an earlier launch. `compact` omits the epoch, for narrow terminals.
    """
    world = status.world
    if status.ringless:
        present = sum(w.state not in GONE for w in status.workers.values())
        return "  ".join(
            [*short_summaries(progress_of(status.leases)), format_worker_counts(present)]
        )
    if world is None:
        ready = sum(w.state in {"ready", "active"} for w in status.workers.values())
        present = sum(w.state not in GONE for w in status.workers.values())
        return (
            f"{status.state}: {format_worker_counts(present)}, {ready} ready"
            if present
            else status.state
        )
    starting = world.status == "running" or any(
        w.state == "starting" for w in status.workers.values()
    )
    if starting and not started and status.finished is None:
        return _starting(status)
    if not world.members and not status.committed:
        return f"waiting for {world.awaiting or 'workers'}{_advice(status)}"
    ahead = _leading_heartbeat(status)
    committed = _committed(status)
    parts = [f"step {committed}/{status.steps}" if status.steps else f"step {committed}"]
    if (
        not compact
        and ahead
        and status.terms is not None
        and status.terms.epochs > 1
        and status.steps_per_epoch
    ):
        # The epoch of the last completed step.
        epoch = max(committed - 1, 0) // status.steps_per_epoch + 1
        parts.append(
            f"epoch {min(epoch, status.terms.epochs)}"
            + (f"/{status.terms.epochs}" if status.steps else "")
        )
    loss = ahead.loss if ahead is not None and ahead.loss is not None else status.loss
    if loss is not None:
        parts.append(f"loss {loss:.4g}")
    if ahead is not None and ahead.rate > 0:
        parts.append(f"{ahead.rate:,.0f} samples/s")
    syncing = sum(w.state == "syncing" for w in status.workers.values())
    parts.append(
        describe_group_size(world.members, status.slots)
        + (f", {syncing} syncing" if syncing else "")
    )
    if (
        ahead is not None
        and ahead.step_seconds > 0
        and status.steps
        and status.state in {"running", "degraded"}
    ):
        parts.append(f"{_duration(max(status.steps - committed, 0) * ahead.step_seconds)} left")
    if status.state not in {"running", "starting"}:
        why = (
            f"waiting for {world.awaiting}{_advice(status)}"
            if status.state == "paused"
            else status.degraded_reason
        )
        parts.append(
            f"{status.state}: {why}"
            if why and status.state in {"paused", "degraded"}
            else status.state
        )
    return "  ".join(parts)


def restart_mode_line(status: Status) -> str:
    """Describe what is known about the progress of a run in restart mode, or return an empty string if nothing is."""
    reported = status.reported
    metrics = sorted(metrics_of(status).items(), key=lambda metric: metric[0] != "loss")[
        :_MAX_METRICS_IN_LINE
    ]
    parts = [] if reported.step is None else [f"step {reported.step}"]
    parts += [format_metric(name, value) for name, value in metrics]
    if reported.step_seconds is not None:
        parts.append(format_step_time(reported.step_seconds))
    if reported.step is None and reported.collective_rate is not None:
        parts.append(format_collective_rate(reported.collective_rate))
    if reported.snapshot_step is not None:
        parts.append(f"snapshot of step {reported.snapshot_step}")
    return "  ".join(parts)


def progress_bar(status: Status, width: int, *, started: bool = True, unicode: bool = True) -> str:
    """Format the progress line of a run, with a bar in front if the total is known and the bar fits in `width`."""
    text = live_line(status, started=started)
    if width - len(text) - 1 < _MIN_BAR_WIDTH:
        text = live_line(status, started=started, compact=True)
    if status.ringless:
        leases = progress_of(status.leases)
        done = sum(lease["done"] for lease in leases)
        total = sum(lease["shards"] for lease in leases)
    else:
        done = _committed(status)
        total = status.steps if started else 0
    # The length changes only in large increments, so that the bar stays still when the numbers
    # change in width.
    length = min(_MAX_BAR_WIDTH, (width - len(text) - 1) // _MIN_BAR_WIDTH * _MIN_BAR_WIDTH)
    if not total or length <= 0:
        return text
    filled = length * min(done, total) // total
    full, empty = "█░" if unicode else "#-"
    return f"{full * filled}{empty * (length - filled)} {text}"


def has_throughput(status: Status) -> bool:
    """Return whether any worker has completed a training step and reported its throughput."""
    ahead = _leading_heartbeat(status)
    return ahead is not None and ahead.rate > 0


def _leading_heartbeat(status: Status) -> WorkerHeartbeat | None:
    """Return the latest heartbeat of the worker that has completed the most training steps."""
    return max(
        (w.heartbeat for w in status.members if w.heartbeat),
        key=lambda p: p.committed,
        default=None,
    )


def _committed(status: Status) -> int:
    """Return the number of committed steps.

    Heartbeats report them earlier than the event log does.
    """
    ahead = _leading_heartbeat(status)
    return max(status.committed, ahead.committed if ahead else 0)


def _duration(seconds: float) -> str:
    """Format a duration as M:SS, or as H:MM:SS from one hour."""
    minutes, rest = divmod(round(seconds), 60)
    return (
        f"{minutes // 60}:{minutes % 60:02}:{rest:02}" if minutes >= 60 else f"{minutes}:{rest:02}"
    )


def _joining(status: Status) -> list[Worker]:
    """Return the workers that have started but have not joined the ring yet."""
    return [w for w in status.workers.values() if w.state in {"starting", "ready", "syncing"}]


def _advice(status: Status) -> str:
    """Return a hint on how to add a worker to a paused job, or an empty string if one is already joining."""
    return "" if _joining(status) or not status.workers else f" ({ADD_WORKERS_HINT})"


def _starting(status: Status) -> str:
    """Format the progress line for a run that is starting, with the number of ready workers and completed steps."""
    new = _joining(status)
    ready = sum(w.state != "starting" for w in new)
    joining = f": {format_worker_counts(len(new))}, {ready} ready" if new else ""
    # Scripts in restart mode do not report a total.
    of = f" of {status.steps}" if status.steps else ""
    before = f"; {status.committed}{of} steps already committed" if status.committed else ""
    return f"starting{joining}{before}"


def missing(status: Status) -> str:
    """Return a description of what a paused run is waiting for, or an empty string if it is not paused."""
    world = status.world
    paused = (
        status.finished is None
        and not status.ringless
        and world is not None
        and world.status == "paused"
    )
    return world.awaiting if paused and world is not None else ""


def progress_key(status: Status, *, started: bool = True) -> tuple[object, ...]:
    """Return a tuple that summarizes a run's progress.

    A new progress line is logged only when the tuple changes.
    """
    steps = max((w.heartbeat.committed for w in status.members if w.heartbeat), default=0)
    known = sum(w.state != "starting" for w in status.workers.values())
    startup = (len(status.workers), known) if not status.members or not started else ()
    generation = status.world.generation if status.world else 0
    tenths = tuple(10 * one["done"] // one["shards"] for one in progress_of(status.leases))
    return status.state, generation, max(steps, status.committed), startup, started, tenths


def line_of(  # noqa: PLR0911 - one return per event type
    event: Event, *, slots: int = 0, awaited: bool = True, committed: int = 0
) -> tuple[str, Color] | None:
    """Return the console message for an event and its color, or None if the event is not shown to the user.

    Args:
        event: The event to describe.
        slots: Number of micro-batches per step, which determines how many workers are spares.
        awaited: Whether to mention what a paused run is waiting for.
        committed: Number of steps that were committed before the event.
    """
    match event:
        case WorldChanged(mode="restart") | WorkerFailed():
            return _restart_mode(event)
        case WorldChanged():
            return _world(event, slots, awaited=awaited)
        case RingRepaired(without=dead):
            return f"recovered at step {event.step} without {', '.join(dead)}", "yellow"
        case CheckpointCommitted():
            return f"saved a checkpoint at step {event.step}: {event.path}", ""
        case CheckpointFailed():
            return f"checkpoint failed: {event.reason}", "yellow"
        case CheckpointRestored():
            return _restored(event, committed)
        case ReductionSelected():
            return describe_reduction(len(event.shares), event.reason), ""
        case SizeLimited(reason=str(reason)):
            return reason, "yellow"
        case JobScaled():
            return f"received a request to scale to {format_worker_counts(event.workers)}", ""
        case Alert() if event.alert in _ADVICE or (
            event.severity != "info" and event.alert not in _REDUNDANT_ALERTS
        ):
            return _alert(event)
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


def _restart_mode(event: WorldChanged | WorkerFailed) -> tuple[str, Color] | None:
    if isinstance(event, WorkerFailed):
        return (
            (f"root cause: {event.error}{_indented(event.traceback)}", "red")
            if event.rank >= 0
            else None
        )
    if event.status == "running" and (fault := event.numerical_checks.replay) is not None:
        return (
            (
                f"{event.reason}; rolling back to step {fault.good_step} and checking each repeated "
                "step"
            ),
            "yellow",
        )
    if event.status == "running":
        return event.reason, "yellow" if event.removed else ""
    if event.retry_at is not None:
        return event.reason, "yellow"
    return (f"waiting for {event.awaiting}", "yellow") if event.awaiting else None


def _indented(text: str) -> str:
    return "".join(f"\n  {line}" for line in text.splitlines())


def _alert(alert: Alert) -> tuple[str, Color]:
    if alert.state == "cleared":
        return f"resolved: {alert.alert} ({alert.subject})", ""
    hint = f" ({alert.suggestion})" if alert.suggestion else ""
    text = f"{alert.severity}: {alert.alert}: {alert.reason}{hint}{_indented(alert.details)}"
    return text, "red" if alert.severity == "critical" else "yellow"


def _world(world: WorldChanged, slots: int, *, awaited: bool) -> tuple[str, Color] | None:
    if world.status == "finished":
        return None  # The final summary reports this.
    workers = describe_group_size(world.members, slots)
    if world.status == "running":  # The reason already ends with the number of workers.
        return world.reason, "yellow" if world.removed else "cyan"
    if not world.members and not world.removed:
        return (f"waiting for {world.awaiting or 'workers'}", "") if awaited else None
    state = f"paused with {workers}" if world.members else "paused"
    waiting = f", waiting for {world.awaiting}" if awaited and world.awaiting else ""
    return f"{world.reason}; {state}{waiting}", "yellow"


def _restored(event: CheckpointRestored, committed: int) -> tuple[str, Color] | None:
    skipped = "".join(f"; skipped {reason}" for reason in event.skipped)
    if event.checkpoint:
        of = (
            ""
            if (run := manifest.run_of(event.checkpoint)) in ("", event.run)
            else f", from run {run}"
        )
        of += (
            f", saved as step {event.counted} with a different batch size"
            if event.counted >= 0
            else ""
        )
        return (
            f"restored from checkpoint {event.checkpoint} (step {event.step}{of}){skipped}",
            "yellow" if skipped else "cyan",
        )
    if event.memory:
        return (
            (
                f"resumed at step {event.step} from an in-memory snapshot that {event.worker} "
                f"loaded{skipped}"
            ),
            "cyan",
        )
    if event.step:
        return f"resumed at step {event.step} from a state that the script loaded", "cyan"
    if not skipped and not committed:
        return None
    what = "is usable" if skipped else "was written"
    lost = f" and discarding {committed} earlier steps" if committed else ""
    return f"no checkpoint {what}; starting at step 0{lost}{skipped}", "yellow"


REPEAT_INTERVAL = 60.0  # Seconds after which an unchanged "waiting for" notice is repeated.


class WaitingNotices:
    """Rate-limits the "waiting for ..." messages of a paused run, so that the same text is printed once per minute."""

    def __init__(self) -> None:
        self._text = ""
        self._at = 0.0

    def should_print(self, text: str, now: float) -> bool:
        """Return True if the message `text` is new or was last printed over a minute ago, and record it if so."""
        if not text or (text == self._text and now - self._at < REPEAT_INTERVAL):
            return False
        self._text = text
        self._at = now
        return True
