"""Alert rules for stopped processes, workers that block the others, and jobs that commit no steps.

In ring mode, the *limit* is the job's `--stuck-after` setting. `no_progress` reports:

    situation                                  after                      alert
    a worker blocks its peers, in any step     just under the limit       NO_PROGRESS
    the first step is not committed            limit * USER_CODE_FACTOR   NO_PROGRESS
    all workers run user code between steps    limit * USER_CODE_FACTOR   SLOW_USER_CODE
    any other step is not committed            the limit                  NO_PROGRESS
    an evaluation batch does not end           limit * USER_CODE_FACTOR   SLOW_USER_CODE

The first situation suppresses the remaining ones. In restart mode, `hung_rank` applies instead.
"""

from __future__ import annotations

from collections.abc import Iterable

from reknit.events import WorkerHeartbeat
from reknit.job.run.hangs import find_hang
from reknit.job.status.alerts import AlertType
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View

from .rule import CLEAR_ALERTS, KEEP_ALERTS, Rule

# The limit in seconds while the monitor does not know the job's settings.
_FALLBACK_LIMIT = 120.0
# The monitor must have received heartbeats for this long.
MIN_OBSERVATION_SECONDS = 10.0
# The alert is raised this many seconds before the membership service evicts the worker.
EARLY_WARNING = 1.0
# With a short limit, the warning is early by at most this fraction of it.
_MAX_EARLY_FRACTION = 0.125
# Extends the limit to allow for compilation, cold caches, evaluations and saves.
USER_CODE_FACTOR = 5.0


def check_frozen_workers(view: View, _now: float) -> Iterable[Finding]:
    """Report the worker processes that are stopped or in uninterruptible sleep."""
    for name, worker in view.status.workers.items():
        if worker.stuck_reason and worker.state not in ("dead", "finished"):
            reason = (
                f"{name} (pid {worker.pid} on {worker.node}) is not running: {worker.stuck_reason}"
            )
            yield Finding(
                AlertType.WORKER_STUCK,
                name,
                reason,
                f"if the process was stopped manually, resume it with `kill -CONT {worker.pid}`",
            )


def no_progress(view: View, now: float) -> Iterable[Finding] | None:
    """Report workers that block the all-reduce for too long, or a job that commits no steps."""
    if not view.status.is_running:
        return CLEAR_ALERTS
    if view.status.mode != "ring":
        return CLEAR_ALERTS  # Restart mode has no steps to watch. See `hung_rank`.
    if view.heartbeats_stopped(now) or view.seconds_subscribed(now) < MIN_OBSERVATION_SECONDS:
        return KEEP_ALERTS  # Without heartbeats, the monitor cannot judge the job's progress.

    limit = _limit(view)
    heartbeats = view.recent_heartbeats(now)
    if findings := list(_blocking_workers(heartbeats, limit)):
        return findings

    # If all workers run user code between two steps, none of them blocks another.
    between_steps = {heartbeat.phase for heartbeat in heartbeats} == {"user"}
    return [
        *_slow_evaluations(heartbeats, limit * USER_CODE_FACTOR),
        *_job_stalled(view, now, limit, between_steps=between_steps),
    ]


def _blocking_workers(heartbeats: list[WorkerHeartbeat], limit: float) -> Iterable[Finding]:
    """Find the workers that exceed the limit while other workers wait in the all-reduce."""
    waiting = [heartbeat for heartbeat in heartbeats if heartbeat.phase == "reduce"]
    if not waiting:
        return

    threshold = limit - min(EARLY_WARNING, _MAX_EARLY_FRACTION * limit)
    phases = {"compute", "user"}
    # A long evaluation batch is normal. It counts only once another worker has waited for longer
    # than the threshold.
    if any(heartbeat.in_phase > threshold for heartbeat in waiting):
        phases.add("evaluate")

    blocked = ", ".join(heartbeat.worker for heartbeat in waiting)
    for heartbeat in heartbeats:
        if heartbeat.phase in phases and heartbeat.in_phase > threshold:
            reason = (
                f"{heartbeat.worker} has been in phase {heartbeat.phase} of step {heartbeat.step} "
                f"for {heartbeat.in_phase:.0f} s, blocking {blocked}"
            )
            yield Finding(
                AlertType.NO_PROGRESS, heartbeat.worker, reason, _suggestion(heartbeat.phase)
            )


def _slow_evaluations(heartbeats: Iterable[WorkerHeartbeat], limit: float) -> Iterable[Finding]:
    """Find workers that are stuck in an evaluation batch, although no worker waits for them."""
    for heartbeat in heartbeats:
        if heartbeat.phase == "evaluate" and heartbeat.in_phase > limit:
            reason = (
                f"{heartbeat.worker} has spent {heartbeat.in_phase:.0f} s on one evaluation batch "
                f"after step {heartbeat.step}"
            )
            hint = "inspect it with py-spy dump; the other workers continue without it"
            yield Finding(AlertType.SLOW_USER_CODE, heartbeat.worker, reason, hint)


def _suggestion(phase: str) -> str:
    if phase == "user":
        return (
            "if only this worker runs the evaluation, distribute it with ring.evaluate, or "
            "increase --stuck-after"
        )
    return "inspect the worker with `py-spy dump`, or drain it so that it is replaced"


def _job_stalled(view: View, now: float, limit: float, *, between_steps: bool) -> list[Finding]:
    """Report a job that commits no steps. `between_steps` means that all workers run user code."""
    status = view.status
    assert view.subscribed_at is not None
    is_first_step = status.progressed_at is None
    if is_first_step or between_steps:
        limit *= USER_CODE_FACTOR
    # An evaluation counts as progress, so the following step gets the full time limit.
    since = max(
        status.progressed_at or 0.0,
        status.running_since,
        view.subscribed_at,
        view.model_evaluated_at,
    )
    if now - since <= limit or not status.members:
        return []
    if between_steps and not is_first_step:
        reason = (
            f"all workers have been in user code for more than {limit:.0f} s after step "
            f"{status.committed - 1}"
        )
        hint = (
            "this may be a long evaluation or save; otherwise, inspect the workers with `py-spy "
            "dump`"
        )
        return [Finding(AlertType.SLOW_USER_CODE, view.job, reason, hint)]

    problem = f"no step after step {status.committed - 1} has been committed"
    if is_first_step:
        problem = "the first step has not been committed"
    reason = f"{problem} for more than {limit:.0f} s"
    hint = "check the phase of each worker with `reknit status`"
    return [Finding(AlertType.NO_PROGRESS, view.job, reason, hint)]


def _limit(view: View) -> float:
    if view.status.spec is not None:
        return view.status.spec.ring_stuck_after
    return _FALLBACK_LIMIT


def hung_rank(view: View, now: float) -> Iterable[Finding]:
    """Report that ranks have waited in a collective for longer than `--hang-alert-after`."""
    status = view.status
    if status.spec is None or status.world is None or status.world.mode != "restart":
        return ()
    stalls = {
        (heartbeat.worker, heartbeat.incarnation): heartbeat.stall
        for heartbeat in view.recent_heartbeats(now)
    }
    members = status.world.members
    nodes = [member.node for member in members]
    hang = find_hang(
        [stalls.get((member.worker, member.incarnation)) for member in members],
        nodes,
        status.spec.hang_alert_after,
    )
    if hang is None:
        return ()
    if limit := status.spec.stuck_after:
        remedy = f"the ranks are stopped when they have waited for {limit:g} s (--stuck-after)"
    else:
        remedy = "to end hangs automatically, set --stuck-after"
    suggestion = f"a long evaluation or save looks the same; {remedy}"
    subject = view.job if hang.rank is None else members[hang.rank].worker
    return [Finding(AlertType.RANK_HUNG, subject, hang.description, suggestion, details=hang.stack)]


RULES = (
    Rule((AlertType.WORKER_STUCK,), check_frozen_workers, clears_at_end=True),
    Rule((AlertType.SLOW_USER_CODE, AlertType.NO_PROGRESS), no_progress),
    Rule((AlertType.RANK_HUNG,), hung_rank, clears_at_end=True, heartbeat_seconds=0.0),
)
