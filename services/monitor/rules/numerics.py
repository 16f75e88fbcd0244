"""Rules about results that differ between workers or attempts, and about non-finite values."""

from __future__ import annotations

import math

from reknit.events import StepNotFinite
from reknit.job.run.history import describe_report
from reknit.job.status.alerts import AlertType
from reknit.job.status.restart import RestartStatus
from reknit.job.status.text import (
    advise_rollback,
    describe_check,
    describe_nondeterminism,
    describe_spike,
    describe_unverified,
)
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import (
    View,
)

from . import Findings, rule

_MAX_SLOTS_SHOWN = 3
_MAX_SAMPLES_SHOWN = 8
# The reason and the hint for each quantity whose divergence evicts a worker.
_EVICTIONS = {
    "data": (
        "has different data or labels than the other workers",
        (
            "compare the node's data files with another node's; no result of this worker was used "
            "in that step"
        ),
    ),
    "gradient": (
        "computed different gradients than the other workers from the same data and weights",
        (
            "check whether the script depends on untracked state, a file or an environment "
            "variable; if it does not, test the node's CPU and memory. No result of this "
            "worker was used in that step"
        ),
    ),
}
_DIFFERENCES = {"weights": "different weights in", "state": "a different state after"}
_MIXED_WORKERS_HINT = (
    "the weights must still be identical on all workers; if they diverge repeatedly, the "
    "optimizer step rounds differently on some of them, and the job needs workers with the same "
    "hardware and settings"
)


@rule(AlertType.WORKER_DIVERGED, AlertType.DIVERGED_WORKER_EVICTED, outlasts_run=True)
def _diverged_workers(view: View) -> Findings:
    for name, event in view.status.failures.diverged.items():
        if event.quantity in _EVICTIONS:
            problem, hint = _EVICTIONS[event.quantity]
            reason = f"{name} on {event.node} {problem} (step {event.step}); it was evicted"
            if event.unverified_steps:
                reason += f"; {describe_unverified(event)}, which are repeated"
            yield Finding(AlertType.DIVERGED_WORKER_EVICTED, name, reason, hint)
            continue
        if event.attribution == "checksum":
            reason = (
                f"a bit of the frozen base had flipped in {name} on {event.node} by step "
                f"{event.step}; the run returns to its latest verified state"
            )
            yield Finding(AlertType.WORKER_DIVERGED, name, reason, "test the node's memory")
            continue
        if event.attribution == "script":
            evidence = "the difference is so large that the script must have caused it"
            hint = (
                "check the worker's log; the worker will be evicted if it diverges again. The code "
                "after the micro-batch loop must behave identically on all workers, so it must not "
                "depend on the time, local files, ring.id, the worker's local loss or untracked "
                "state"
            )
        else:
            evidence = "it differs from the majority"
            hint = (
                f"a single occurrence can be transient; if it recurs on {event.node}, test that "
                "node's memory"
            )
        effect = "no corrupted data was committed; the worker is resyncing"
        if event.unverified_steps:
            effect = f"{describe_unverified(event)}, which are repeated"
        reason = (
            f"{name} on {event.node} had {_DIFFERENCES[event.quantity]} step {event.step} "
            f"({evidence}); {effect}"
        )
        yield Finding(AlertType.WORKER_DIVERGED, name, reason, hint)


@rule(AlertType.REPEATED_DIVERGENCE, outlasts_run=True)
def _repeated_divergence(view: View) -> Findings:
    for node, events in view.status.failures.nodes_diverged.items():
        if len(events) > 1:
            steps = ", ".join(str(event.step) for event in events)
            reason = f"workers on {node} diverged {len(events)} times in this run (steps {steps})"
            hint = (
                f"run `reknit drain {node}`, and then test the node's memory (memtest86+, "
                "edac-util, rasdaemon)"
            )
            if any(view.status.ring.inexact):  # A worker was admitted although its numerics differ.
                hint = f"{_MIXED_WORKERS_HINT}. Otherwise {hint}"
            else:
                reason += "; faulty memory is likely"
            yield Finding(AlertType.REPEATED_DIVERGENCE, node, reason, hint)


@rule(AlertType.RUN_NONDETERMINISTIC)
def _nondeterminism(view: View) -> Findings:
    for worker, difference in view.status.ring.inexact.items():
        yield Finding(
            AlertType.RUN_NONDETERMINISTIC,
            worker or view.job,
            f"the run is not bitwise reproducible: {describe_nondeterminism(worker, difference)}",
            "if workers then diverge, give them the same hardware and settings" if worker else "",
        )


@rule(AlertType.RESUME_DIFFERS, outlasts_run=True)
def _inexact_resume(view: View) -> Findings:
    if check := view.status.restart.resumes.mismatch:
        hint = "`reknit report` shows the likely cause; check a correction with --test-resume"
        yield Finding(AlertType.RESUME_DIFFERS, view.job, describe_check(check), hint)


@rule(AlertType.LOSS_SPIKE, outlasts_run=True)
def _loss_spikes(view: View) -> Findings:
    for spike in view.status.restart.loss_spikes:
        if not spike.has_recovered:
            command = f"reknit restart --job {view.job} --rollback-to {spike.good_step}"
            hint = advise_rollback(spike, view.job, command)
            # Each spike has its own subject, so that it cannot hide a later one.
            yield Finding(AlertType.LOSS_SPIKE, f"step-{spike.step}", describe_spike(spike), hint)


@rule(AlertType.TRANSIENT_FAULT)
def _corrected_faults(view: View) -> Findings:
    world = view.status.world
    for report in view.status.restart.numerical_faults.latest.values():
        if report.outcome == "transient" and world and world.generation == report.generation:
            subject = report.fault.node or view.job
            yield Finding(AlertType.TRANSIENT_FAULT, subject, describe_report(report))


@rule(AlertType.NON_FINITE_STATE, outlasts_run=True)
def _non_finite_state(view: View) -> Findings:
    report = view.status.restart.numerical_faults.latest.get("non-finite")
    if report and report.outcome in ("recurred", "ignored"):
        yield Finding(AlertType.NON_FINITE_STATE, view.job, describe_report(report))


@rule(AlertType.REPLICAS_DIFFER, AlertType.REPLICA_OUTLIER, outlasts_run=True)
def _different_replicas(view: View) -> Findings:
    report = view.status.restart.numerical_faults.latest.get("replicas-differ")
    if not report or report.outcome not in ("recurred", "ignored"):
        return
    reason = describe_report(report)
    if node := report.fault.node:
        hint = (
            "a majority of the replicas agrees; unless the script treats that rank differently, "
            f"test {node}"
        )
        yield Finding(AlertType.REPLICA_OUTLIER, node, reason, hint)
    else:
        hint = "if the script intends this, as in local SGD, pass replicas_may_differ=True to State"
        yield Finding(AlertType.REPLICAS_DIFFER, view.job, reason, hint)


@rule(AlertType.NON_FINITE_LOSS, AlertType.NON_FINITE_GRADIENT, outlasts_run=True)
def _non_finite_steps(view: View) -> Findings:
    losses, saving = view.status.ring.losses, view.status.saving
    since, steps = losses.non_finite_since, losses.not_finite
    if view.status.mode == "restart":
        yield from _non_finite_logged_loss(view.job, view.status.restart)
    elif since is not None:
        kind = " (nan)" if math.isnan(losses.latest or 0.0) else ""
        reason = f"the loss has been non-finite{kind} since step {since}"
        if steps and steps.first.step <= since:
            reason += _origin(steps.first)
        hint = "stop the job, and check the samples and the learning rate of that step"
        if not saving.finite:
            hint += f"; {saving.non_finite_warning}"
        elif saving.step is not None:
            hint += f"; the latest checkpoint is at step {saving.step}"
        yield Finding(AlertType.NON_FINITE_LOSS, view.job, reason, hint)
    elif steps:
        yield Finding(
            AlertType.NON_FINITE_GRADIENT,
            view.job,
            f"the gradient of step {steps.latest.step} is not finite{_origin(steps.latest)}",
            "this is normal occasionally with a GradScaler; without one, the weights are now "
            "corrupted",
            release=10.0,
        )


def _non_finite_logged_loss(job: str, restart: RestartStatus) -> Findings:
    loss = restart.reported.metrics.get("loss")
    if not loss or math.isfinite(loss.value):
        return
    is_rolling_back = any(
        report.ends_attempt for report in restart.numerical_faults.latest.values()
    )
    was_undone = (loss.step or 0) > (restart.reported.step or 0)
    if not is_rolling_back and not was_undone:
        # `loss.step` counts the steps that were complete when the script logged the loss.
        where = "" if loss.step is None else f" in step {loss.step + 1}"
        yield Finding(
            AlertType.NON_FINITE_LOSS,
            job,
            f"the script has logged a loss of {loss.value}{where}",
            "check the data and the learning rate",
            hold=3.0,  # A script may log such a loss for a single step, which it then skips.
        )


def _origin(event: StepNotFinite) -> str:
    slots = []
    for slot in event.slots[:_MAX_SLOTS_SHOWN]:
        samples = ", ".join(map(str, slot.samples[:_MAX_SAMPLES_SHOWN]))
        if len(slot.samples) > _MAX_SAMPLES_SHOWN:
            samples += ", …"
        slots.append(f"slot {slot.slot} ({slot.worker}, samples {samples})")
    omitted = len(event.slots) - len(slots)
    more = f" and {omitted} more slots" if omitted else ""
    return f": it came from {', '.join(slots)}{more} of step {event.step}" if slots else ""
