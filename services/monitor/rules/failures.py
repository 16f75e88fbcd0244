"""Alert rules for script exceptions, out-of-memory kills, the restart budget and failed jobs."""

from __future__ import annotations

import math
from collections.abc import Iterable

from reknit.job.status.alerts import AlertType
from reknit.job.status.text import failure_line
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View

from .rule import Rule

BUDGET_WARNING_FRACTION = 0.8
# Seconds for which restarted ranks must run before their failure alert is cleared.
RECOVERED_AFTER = 10.0


def check_script_errors(view: View, now: float) -> Iterable[Finding]:
    """Report workers whose training script raised an exception and that have not been replaced yet.

    In restart mode, report the rank that failed most recently.
    """
    if view.status.mode == "ring":
        return _failed_workers(view)
    return _failed_rank(view, now)


def _failed_rank(view: View, now: float) -> Iterable[Finding]:
    """Report the latest root cause, until the restarted ranks have run for `RECOVERED_AFTER`."""
    status = view.status
    failure = status.restart.failure
    world = status.world
    if failure is None or world is None or status.state in ("completed", "stopped"):
        return
    # `recovery_generation` is the first generation that has started ranks after the failure.
    if status.restart.recovery_generation is not None:
        is_recent = (
            world.generation == status.restart.recovery_generation
            and now - status.running_since < RECOVERED_AFTER
        )
        replaces_failed_rank = failure.worker in world.removed
        if not (is_recent and replaces_failed_rank):
            return

    subject = view.job if failure.unattributed else failure.worker
    yield Finding(AlertType.WORKER_FAILED, subject, failure.error, details=failure.traceback)


def _failed_workers(view: View) -> Iterable[Finding]:
    for name, event in view.failures.failed.items():
        where = f" in step {event.step}" if event.step >= 0 else ""
        slot = f", slot {event.slot}" if event.slot >= 0 else ""
        exit_ = view.failures.exited.get(name)
        hint = "see `reknit events --area worker`"
        if exit_ and exit_.log:
            hint = f"the full traceback is in {exit_.log}"
        yield Finding(
            AlertType.WORKER_FAILED,
            name,
            f"{name} failed{where}{slot}: {failure_line(event)}",
            hint,
        )


def out_of_memory(view: View, _now: float) -> Iterable[Finding]:
    """Report workers that the OOM killer terminated and that have not been replaced yet."""
    for name, event in view.failures.exited.items():
        if event.out_of_memory:
            reason = (
                f"{name} on {event.node} ran out of memory and was killed after step "
                f"{event.last_step}"
            )
            yield Finding(
                AlertType.OUT_OF_MEMORY,
                name,
                reason,
                "run fewer workers per node, or use a smaller micro-batch",
            )


def check_restart_budget(view: View, _now: float) -> Iterable[Finding]:
    """Report that the job has used most of its allowed restarts."""
    status = view.status
    if status.world is None or status.spec is None or status.finished is not None:
        return
    if status.mode != "ring" and status.spec.stop_on_repeat:
        return  # Without --max-restarts, the total number of restarts is not limited.
    limit = status.spec.max_restarts
    used = status.world.restarts
    if used and used >= math.ceil(BUDGET_WARNING_FRACTION * limit):
        reason = (
            f"{used} of {limit} restarts have been used; the job fails if it exceeds this limit"
        )
        yield Finding(
            AlertType.RESTART_BUDGET_LOW,
            view.job,
            reason,
            "find out why workers fail with `reknit events`",
        )


def job_failed(view: View, _now: float) -> Iterable[Finding]:
    """Report that the run has failed."""
    end = view.status.finished
    if end is not None and end.outcome == "failed":
        root = f" (root cause: {end.root_worker})" if end.root_worker else ""
        yield Finding(
            AlertType.JOB_FAILED,
            view.job,
            f"{end.reason}{root}",
            "fix the error and run the job again",
        )


RULES = (
    Rule((AlertType.WORKER_FAILED,), check_script_errors),
    Rule((AlertType.OUT_OF_MEMORY,), out_of_memory),
    Rule((AlertType.RESTART_BUDGET_LOW,), check_restart_budget),
    Rule((AlertType.JOB_FAILED,), job_failed),
)
