"""Alert rules for numerical mismatches between workers, and for non-finite losses and gradients."""

from __future__ import annotations

import math
from collections.abc import Iterable

from reknit.events import SlotNotFinite, StepNotFinite, WorkerDiverged
from reknit.job.status.alerts import AlertType
from reknit.job.status.text import (
    advise_rollback,
    describe_check,
    describe_nondeterminism,
    describe_spike,
)
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View

from .rule import Rule

# --------------------------------------------------------------------------------------- Divergence


REPEAT_THRESHOLD = 2  # A node's memory is suspected after this many divergences in one run.
# The key in `Status.inexact` for a cause that concerns no particular worker.
_WHOLE_JOB = ""
# Both tables list the values of `WorkerDiverged.quantity` that evict a worker. After the values in
# `_DIFFERENCES`, the worker resyncs instead.
_EVICTION_REASONS = {
    "data": "has different data or labels than the other workers",
    "gradient": (
        "computed different gradients than the other workers from the same data and weights"
    ),
}
_EVICTION_HINTS = {
    "data": (
        "compare the node's data files with another node's; no result of this worker was used in "
        "that step"
    ),
    "gradient": (
        "check whether the script depends on untracked state, a file or an environment variable; "
        "if it does not, test the node's CPU and memory. No result of this worker was used in "
        "that step"
    ),
}
_DETERMINISM_HINT = (
    "The code after the micro-batch loop must behave identically on all workers, so it must not "
    "depend on the time, local files, ring.id, the worker's local loss or untracked state"
)
_MIXED_WORKERS_HINT = (
    "the weights must still be identical on all workers; if they diverge repeatedly, the "
    "optimizer step rounds differently on some of them, and the job needs workers with the same "
    "hardware and settings"
)
_DETECTED_BY = {
    "majority": "it differs from the majority",
    "script": "the difference is so large that the script must have caused it",
}
_DIFFERENCES = {
    "weights": "different weights in",
    "state": "a different state after",
}


def _check_divergence(view: View, _now: float) -> Iterable[Finding]:
    """Report workers whose state or results have diverged, until they have resynced."""
    for event in view.failures.diverged.values():
        if event.quantity in _EVICTION_REASONS:
            reason = (
                f"{event.worker} on {event.node} {_EVICTION_REASONS[event.quantity]} (step "
                f"{event.step}); it was evicted"
            )
            yield Finding(
                AlertType.DIVERGED_WORKER_EVICTED,
                event.worker,
                reason,
                _EVICTION_HINTS[event.quantity],
            )
            continue
        hint = (
            f"a single occurrence can be transient; if it recurs on {event.node}, test that "
            "node's memory"
        )
        if event.attribution == "script":
            hint = (
                "check the worker's log; the worker will be evicted if it diverges again. "
                + _DETERMINISM_HINT
            )
        yield Finding(
            AlertType.WORKER_DIVERGED,
            event.worker,
            f"{_describe_divergence(event)}; the worker is resyncing",
            hint,
        )


def _repeated_divergence(view: View, _now: float) -> Iterable[Finding]:
    """Report nodes whose workers have diverged more than once in this run."""
    for node, events in view.failures.nodes_diverged.items():
        if len(events) >= REPEAT_THRESHOLD:
            steps = ", ".join(str(event.step) for event in events)
            reason = f"workers on {node} diverged {len(events)} times in this run (steps {steps})"
            hint = (
                f"run `reknit drain {node}`, and then test the node's memory (memtest86+, "
                "edac-util, rasdaemon)"
            )
            if _has_mixed_workers(view):
                hint = f"{_MIXED_WORKERS_HINT}. Otherwise {hint}"
            else:
                reason += "; faulty memory is likely"
            yield Finding(AlertType.REPEATED_DIVERGENCE, node, reason, hint)


def _has_mixed_workers(view: View) -> bool:
    """Return whether a worker was admitted although its numerical settings or data differ."""
    return any(worker != _WHOLE_JOB for worker in view.status.inexact)


def _nondeterministic(view: View, _now: float) -> Iterable[Finding]:
    """Report that different workers or nondeterministic gradients make the run irreproducible."""
    for worker, difference in view.status.inexact.items():
        reason = (
            f"the run is not bitwise reproducible: {describe_nondeterminism(worker, difference)}"
        )
        if worker == _WHOLE_JOB:
            yield Finding(AlertType.RUN_NONDETERMINISTIC, view.job, reason)
        else:
            yield Finding(AlertType.RUN_NONDETERMINISTIC, worker, reason, _MIXED_WORKERS_HINT)


def _resume_differs(view: View, _now: float) -> Iterable[Finding]:
    """Report that a resume changed the results.

    Later resumes cannot undo that, so the alert lasts for the run.
    """
    if (check := view.status.resumes.mismatch) is not None:
        hint = "`reknit report` shows the likely cause; check a correction with --test-resume"
        yield Finding(AlertType.RESUME_DIFFERS, view.job, describe_check(check), hint)


def _loss_spikes(view: View, _now: float) -> Iterable[Finding]:
    """Report each spike until the loss has recovered.

    Each has its own subject, so that it cannot hide a later one.
    """
    for spike in view.status.loss_spikes:
        if not spike.has_recovered:
            command = f"reknit restart --job {view.job} --rollback-to {spike.good_step}"
            hint = advise_rollback(spike, view.job, command)
            yield Finding(AlertType.LOSS_SPIKE, f"step-{spike.step}", describe_spike(spike), hint)


def _describe_divergence(event: WorkerDiverged) -> str:
    summary = f"{event.worker} on {event.node} had {_DIFFERENCES[event.quantity]} step {event.step}"
    return f"{summary} ({_DETECTED_BY[event.attribution]}); no corrupted data was committed"


# -------------------------------------------------------------------------------- Non-finite values
# Occasional non-finite gradients are normal in mixed precision training, where the `GradScaler`
# skips those steps.


_MAX_SLOTS_SHOWN = 3
_MAX_SAMPLES_SHOWN = 8
# Seconds. A script may log a non-finite loss for a single step, which it then skips.
LOGGED_LOSS_HOLD = 3.0
# Seconds without a non-finite gradient after which the alert is cleared.
GRADIENT_RELEASE = 10.0


def _non_finite_loss(view: View, _now: float) -> Iterable[Finding]:
    """Report that the loss is NaN or infinite."""
    status = view.status
    if status.mode != "ring":
        yield from _non_finite_logged_loss(view)
    elif status.losses.non_finite_since is not None:
        reason = "the loss has been non-finite"
        if status.losses.latest is not None and math.isnan(status.losses.latest):
            reason += " (nan)"
        reason += f" since step {status.losses.non_finite_since}"
        events = view.failures.not_finite
        if events is not None and events.first.step <= status.losses.non_finite_since:
            reason += _origin(events.first)

        hint = "stop the job, and check the samples and the learning rate of that step"
        if not status.saving.finite:
            hint += f"; {status.saving.non_finite_warning}"
        elif status.saving.step is not None:
            hint += f"; the latest checkpoint is at step {status.saving.step}"
        yield Finding(AlertType.NON_FINITE_LOSS, view.job, reason, hint)


def _non_finite_logged_loss(view: View) -> Iterable[Finding]:
    """Report a non-finite loss from `reknit.log`, unless a rollback or a restore undoes it."""
    status = view.status
    loss = status.reported.metrics.get("loss")
    if loss is None or math.isfinite(loss.value):
        return
    is_rolling_back = any(report.ends_attempt for report in status.numerical_faults.latest.values())
    current_step = status.reported.step or 0
    was_restored_to_earlier_step = loss.step is not None and loss.step > current_step
    if not is_rolling_back and not was_restored_to_earlier_step:
        # `loss.step` counts the steps that were complete when the script logged the loss.
        where = "" if loss.step is None else f" in step {loss.step + 1}"
        reason = f"the script has logged a loss of {loss.value}{where}"
        hint = "check the data and the learning rate"
        yield Finding(AlertType.NON_FINITE_LOSS, view.job, reason, hint, hold=LOGGED_LOSS_HOLD)


def _non_finite_gradient(view: View, _now: float) -> Iterable[Finding]:
    """Report a NaN or infinite gradient while the loss is finite."""
    events = view.failures.not_finite
    if events is not None and view.status.losses.non_finite_since is None:
        latest = events.latest
        reason = f"the gradient of step {latest.step} is not finite{_origin(latest)}"
        hint = (
            "this is normal occasionally with a GradScaler; without one, the weights are now "
            "corrupted"
        )
        yield Finding(
            AlertType.NON_FINITE_GRADIENT, view.job, reason, hint, release=GRADIENT_RELEASE
        )


def _origin(event: StepNotFinite) -> str:
    if not event.slots:
        return ""
    slots = ", ".join(_slot(slot) for slot in event.slots[:_MAX_SLOTS_SHOWN])
    if len(event.slots) > _MAX_SLOTS_SHOWN:
        slots += f" and {len(event.slots) - _MAX_SLOTS_SHOWN} more slots"
    return f": it came from {slots} of step {event.step}"


def _slot(slot: SlotNotFinite) -> str:
    ids = ", ".join(map(str, slot.samples[:_MAX_SAMPLES_SHOWN]))
    if len(slot.samples) > _MAX_SAMPLES_SHOWN:
        ids += ", …"
    return f"slot {slot.slot} ({slot.worker}, samples {ids})"


RULES = (
    Rule((AlertType.WORKER_DIVERGED, AlertType.DIVERGED_WORKER_EVICTED), _check_divergence),
    Rule((AlertType.REPEATED_DIVERGENCE,), _repeated_divergence),
    Rule((AlertType.RUN_NONDETERMINISTIC,), _nondeterministic, clears_at_end=True),
    Rule((AlertType.LOSS_SPIKE,), _loss_spikes),
    Rule((AlertType.RESUME_DIFFERS,), _resume_differs),
    Rule((AlertType.NON_FINITE_LOSS,), _non_finite_loss),
    Rule((AlertType.NON_FINITE_GRADIENT,), _non_finite_gradient),
)
