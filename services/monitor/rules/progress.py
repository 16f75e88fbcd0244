"""No progress: a process that does not run, a worker on which the others wait, a job that commits nothing.

A slow first step (compilation, cold caches) and a save are no reason: the first step may take five times as long, and
only the limit that the job was submitted with (`--stuck-after`) counts.
"""

from __future__ import annotations

from collections.abc import Iterable

from reknit.events import WorkerHeartbeat
from reknit.run.hangs import find_hang
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View
from reknit.status.alerts import AlertType

from .rule import Rule

STUCK_AFTER = 120.0
AHEAD = 1.0  # seconds before that limit a worker is named: membership puts it out then, and it would not be heard of
OWN_CODE = 5.0  # how many times as long as a step the first one may take, and the script's own code between two


def frozen(view: View, _now: float) -> Iterable[Finding]:
    """A worker's process exists and does not run (stopped, uninterruptible), as its agent sees."""
    for name, worker in view.status.workers.items():
        if worker.stuck and worker.state not in ("dead", "finished"):
            reason = f"{name} (pid {worker.pid} on {worker.node}) does not run: {worker.stuck}"
            yield Finding(AlertType.WORKER_STUCK, name, reason, f"kill -CONT {worker.pid} if it was stopped by hand")


def waited_for(view: View, now: float) -> Iterable[Finding] | None:
    """A worker is in its own code for too long while others wait for it in the ring; or nobody commits anything."""
    if view.status.finished is not None or view.status.world is None or view.status.world.status != "running":
        return ()
    if view.status.mode != "ring":
        return ()  # Restart mode has no steps to watch. See `hung_rank`.
    if view.deaf(now) or view.since_listening(now) < STUCK_AFTER / 12:
        return None
    limit = _limit(view)
    pulses = view.fresh(now)
    nearly = limit - min(AHEAD, limit / 8)
    slow = [p for p in pulses if p.phase in ("compute", "user", "evaluate") and p.in_phase > nearly]
    waiting = [p.worker for p in pulses if p.phase == "reduce"]
    findings = [
        Finding(
            AlertType.NO_PROGRESS,
            p.worker,
            f"{p.worker} is in step {p.step}, phase {p.phase}, for {p.in_phase:.0f} s; "
            f"{', '.join(w for w in waiting if w != p.worker)} wait for it",
            _todo(p.phase),
        )
        for p in slow
        if any(w != p.worker for w in waiting)
    ]
    # all workers are in the script's own code between two steps: nobody waits for anybody
    between_steps = bool(pulses) and all(p.phase == "user" for p in pulses)
    return findings or [
        *_slow_evaluations(pulses, limit),
        *_nobody_moves(view, now, limit, between_steps=between_steps),
    ]


def _slow_evaluations(pulses: Iterable[WorkerHeartbeat], limit: float) -> Iterable[Finding]:
    """Find workers that are stuck in one micro-batch of an evaluation, although no other worker waits for them."""
    for pulse in pulses:
        if pulse.phase == "evaluate" and pulse.in_phase > limit:
            reason = f"{pulse.worker} has spent {pulse.in_phase:.0f} s on one evaluation batch after step {pulse.step}"
            hint = "inspect it with py-spy dump; the other workers continue without it"
            yield Finding(AlertType.SLOW_USER_CODE, pulse.worker, reason, hint)


def hung_rank(view: View, now: float) -> Iterable[Finding]:
    """Restart mode: ranks have waited in a collective for longer than `--hang-alert-after`."""
    status = view.status
    if status.spec is None or status.world is None or status.world.mode != "restart":
        return ()
    stalls = {(pulse.worker, pulse.incarnation): pulse.stall for pulse in view.fresh(now)}
    members = status.world.members
    hang = find_hang([stalls.get((m.worker, m.incarnation)) for m in members], status.spec.hang_alert_after)
    if hang is None:
        return ()
    suggestion = "a long evaluation or save looks the same; to restart hung jobs automatically, set --stuck-after"
    return [Finding(AlertType.RANK_HUNG, members[hang.rank].worker, hang.description, suggestion, details=hang.stack)]


def _todo(phase: str) -> str:
    if phase == "user":
        return "if it evaluates there for the others, ring.evaluate shares that, or --stuck-after must be longer"
    return "look where it is (py-spy dump) or drain it: it is replaced"


def _nobody_moves(view: View, now: float, limit: float, *, between_steps: bool) -> list[Finding]:
    status = view.status
    assert view.listening is not None
    first = status.moved is None
    limit = limit * OWN_CODE if first or between_steps else limit
    # each micro-batch of an evaluation is news: it goes on, and the step that follows has its own time
    since = max(status.moved or 0.0, status.began, view.listening, view.evaluated)
    if now - since <= limit or not status.members:
        return []
    if between_steps and not first:
        reason = (
            f"all workers are in the script's own code after step {status.committed - 1}, for more than {limit:.0f} s"
        )
        todo = "an evaluation or a save that takes its time; else look where they are (py-spy dump)"
        return [Finding(AlertType.SLOW_USER_CODE, view.job, reason, todo)]
    what = "the first step has not been" if first else f"no step has been (the last was {status.committed - 1})"
    reason = f"{what} committed for more than {limit:.0f} s"
    return [Finding(AlertType.NO_PROGRESS, view.job, reason, "reknit status shows the phase of each worker")]


def _limit(view: View) -> float:
    return view.status.spec.ring_stuck_after if view.status.spec is not None else STUCK_AFTER


RULES = (
    Rule((AlertType.WORKER_STUCK,), frozen, clears_at_end=True),
    Rule((AlertType.SLOW_USER_CODE, AlertType.NO_PROGRESS), waited_for),
    Rule((AlertType.RANK_HUNG,), hung_rank, clears_at_end=True, heartbeat_seconds=0.0),
)
