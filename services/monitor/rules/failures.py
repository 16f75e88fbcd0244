"""Failures: a script that raised, a process killed for memory, the restart budget, the whole job."""

from __future__ import annotations

import math
from collections.abc import Iterable

from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View
from reknit.status.alerts import AlertType
from reknit.status.exit_status import last_line

from .rule import Rule

NEARLY_SPENT = 0.8
RECOVERED_AFTER = 10.0  # Seconds for which restarted ranks must run before their failure alert is cleared.


def failed(view: View, now: float) -> Iterable[Finding]:
    """The user's script raised in a worker, and the worker is not back. In restart mode, a rank failed recently."""
    status = view.status
    if status.mode != "ring":
        failure, world = status.failure, status.world
        if failure is None or world is None or status.state in ("completed", "stopped"):
            return
        restarted = world.status == "running" and all(m.incarnation != failure.incarnation for m in world.members)
        if not restarted or (failure.worker in world.removed and now - status.began < RECOVERED_AFTER):
            yield Finding(AlertType.WORKER_FAILED, failure.worker, failure.error, details=failure.traceback)
        return
    for name, event in view.incidents.failed.items():
        where = f" in step {event.step}" if event.step >= 0 else ""
        slot = f", slot {event.slot}" if event.slot >= 0 else ""
        exit_ = view.incidents.exited.get(name)
        hint = f"whole traceback: {exit_.log}" if exit_ and exit_.log else "reknit events --area worker"
        yield Finding(AlertType.WORKER_FAILED, name, f"{name} failed{where}{slot}: {last_line(event)}", hint)


def out_of_memory(view: View, _now: float) -> Iterable[Finding]:
    """The kernel killed a worker for memory, and the worker is not back."""
    for name, event in view.incidents.exited.items():
        if event.out_of_memory:
            reason = f"{name} on {event.node} was killed for memory after step {event.last_step}"
            yield Finding(AlertType.OUT_OF_MEMORY, name, reason, "fewer workers a node, or a smaller micro-batch")


def budget(view: View, _now: float) -> Iterable[Finding]:
    """The job-wide restart budget is nearly spent."""
    status = view.status
    if status.world is None or status.spec is None or status.finished is not None:
        return
    most, used = status.spec.max_restarts, status.world.restarts
    if used and used >= math.ceil(NEARLY_SPENT * most):
        reason = f"{used} of {most} restarts are spent; when all are, the job fails"
        yield Finding(AlertType.RESTART_BUDGET_LOW, view.job, reason, "find out why workers die: reknit events")


def job_failed(view: View, _now: float) -> Iterable[Finding]:
    """The run failed."""
    end = view.status.finished
    if end is not None and end.outcome == "failed":
        root = f" (it began at {end.root_worker})" if end.root_worker else ""
        yield Finding(AlertType.JOB_FAILED, view.job, f"{end.reason}{root}", "fix the cause and run it again")


RULES = (
    Rule((AlertType.WORKER_FAILED,), failed),
    Rule((AlertType.OUT_OF_MEMORY,), out_of_memory),
    Rule((AlertType.RESTART_BUDGET_LOW,), budget),
    Rule((AlertType.JOB_FAILED,), job_failed),
)
