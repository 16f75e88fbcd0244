"""Alert rules for failed and overdue checkpoints."""

from __future__ import annotations

from collections.abc import Iterable

from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View
from reknit.status.alerts import AlertType

from .rule import Rule

OVERDUE_FACTOR = 2.0  # A checkpoint is overdue after this multiple of the configured interval.
MIN_OVERDUE_SECONDS = 30.0
"""Minimum seconds without a checkpoint before the overdue alert is raised, if the interval is given in steps."""


def check_failed(view: View, _now: float) -> Iterable[Finding]:
    """Report that the latest checkpoint failed. The alert is cleared when another checkpoint is committed."""
    saving = view.status.saving
    if saving.failed:
        kept = (
            f"the checkpoint of step {saving.step} is intact" if saving.step >= 0 else "there is no earlier checkpoint"
        )
        hint = "check the free space and permissions of the storage; the next checkpoint will be attempted as scheduled"
        yield Finding(
            AlertType.CHECKPOINT_FAILED, view.job, f"failed to save a checkpoint: {saving.failed}; {kept}", hint
        )


def check_overdue(view: View, now: float) -> Iterable[Finding]:
    """Report that no checkpoint was committed for more than twice the configured interval."""
    status = view.status
    spec, world, saving = status.spec, status.world, status.saving
    if spec is None or world is None or world.status != "running" or status.finished is not None or status.stopping:
        return
    assert view.listening is not None
    elapsed = now - max(saving.at or 0.0, status.began, view.listening)
    steps = status.committed - max(saving.step, 0)
    reason = ""
    if spec.checkpoint_every_seconds > 0 and elapsed > OVERDUE_FACTOR * spec.checkpoint_every_seconds:
        reason = f"no checkpoint for {elapsed:.0f} s; the interval is {spec.checkpoint_every_seconds:.0f} s"
    elif 0 < spec.checkpoint_every_steps * OVERDUE_FACTOR < steps and elapsed > MIN_OVERDUE_SECONDS:
        reason = f"no checkpoint for {steps} steps; the interval is {spec.checkpoint_every_steps} steps"
    if reason:
        hint = "check whether a save is in progress with `reknit status`; if saves are that slow, use a longer interval"
        yield Finding(AlertType.CHECKPOINT_OVERDUE, view.job, reason, hint)


RULES = (Rule((AlertType.CHECKPOINT_FAILED,), check_failed), Rule((AlertType.CHECKPOINT_OVERDUE,), check_overdue))
