"""Alert rules for failed and overdue checkpoints, and for snapshots without a replica."""

from __future__ import annotations

from collections.abc import Iterable

from reknit._utils.formatting import format_count
from reknit.checkpoint.policy import CheckpointSchedule
from reknit.job.status.alerts import AlertType
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View

from .rule import Rule

# A checkpoint is overdue after this multiple of the configured interval.
OVERDUE_FACTOR = 2.0
# Minimum seconds without a checkpoint before the overdue alert is raised, if the interval is given
# in steps.
MIN_OVERDUE_SECONDS = 30.0


def check_failed(view: View, _now: float) -> Iterable[Finding]:
    """Report that the latest checkpoint failed.

    The alert is cleared when another checkpoint is committed.
    """
    saving = view.status.saving
    if saving.failure_reason:
        kept = "there is no earlier checkpoint"
        if saving.step is not None:
            kept = f"the checkpoint of step {saving.step} is intact"
        hint = (
            "check the free space and permissions of the storage; the next checkpoint will be "
            "attempted as scheduled"
        )
        yield Finding(
            AlertType.CHECKPOINT_FAILED,
            view.job,
            f"failed to save a checkpoint: {saving.failure_reason}; {kept}",
            hint,
        )


def check_overdue(view: View, now: float) -> Iterable[Finding]:
    """Report that no checkpoint was committed for more than twice the checkpoint interval."""
    status = view.status
    spec = status.spec
    saving = status.saving
    if spec is None or not status.is_running or status.stop_reason:
        return

    assert view.subscribed_at is not None
    step = status.completed_steps
    first_step, started_at = saving.latest_restore or (0, 0.0)
    saved_step = max(saving.resumable_step or 0, first_step)
    # A script without `State` has no step, and one that has saved its last step may do other work
    # for hours.
    if step is None or step <= saved_step:
        return

    interval_start = max(
        saving.at or 0.0,  # The latest checkpoint.
        started_at,  # Nothing is saved before training starts.
        status.running_since,  # Nothing is saved during a pause.
        view.subscribed_at,  # The local times of replayed events are unknown.
    )
    elapsed = now - interval_start
    steps = step - saved_step
    has_step_interval = spec.checkpoint_every_steps > 0
    is_overdue_by_steps = has_step_interval and steps > OVERDUE_FACTOR * spec.checkpoint_every_steps
    schedule = CheckpointSchedule(spec.checkpoint_every_steps, spec.checkpoint_every_seconds)
    interval = schedule.seconds
    reason = None
    if elapsed > OVERDUE_FACTOR * interval:
        reason = f"no checkpoint for {elapsed:.0f} s; the interval is {interval:.0f} s"
    elif is_overdue_by_steps and elapsed > MIN_OVERDUE_SECONDS:
        reason = (
            f"no checkpoint for {steps} steps; the interval is {spec.checkpoint_every_steps} steps"
        )
    if reason:
        hint = (
            "check that the checkpoint storage responds; if saves are that slow, use a longer "
            "interval"
        )
        yield Finding(AlertType.CHECKPOINT_OVERDUE, view.job, reason, hint)


def check_replication(view: View, now: float) -> Iterable[Finding]:
    """Report that the latest snapshot would not survive the loss of a node.

    One network fault usually affects many ranks, so they share a single alert for the job.
    """
    errors = [
        heartbeat.replication_error
        for heartbeat in view.recent_heartbeats(now)
        if heartbeat.replication_error is not None
    ]
    if errors:
        reason = (
            f"the latest snapshot of {format_count(len(errors), 'rank')} has no replica: "
            f"{errors[0]}"
        )
        hint = (
            "check the connection between these nodes; until then, a lost node costs all steps "
            "since the checkpoint"
        )
        yield Finding(AlertType.REPLICATION_FAILED, view.job, reason, hint)


RULES = (
    Rule((AlertType.CHECKPOINT_FAILED,), check_failed),
    Rule((AlertType.CHECKPOINT_OVERDUE,), check_overdue),
    Rule(
        (AlertType.REPLICATION_FAILED,),
        check_replication,
        clears_at_end=True,
        heartbeat_seconds=0.0,
    ),
)
