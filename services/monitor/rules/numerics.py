"""Rules about workers whose results diverge, and about non-finite losses and gradients."""

from __future__ import annotations

from collections.abc import Iterable

from reknit.events import SlotNotFinite, StepNotFinite, WorkerDiverged
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View
from reknit.status.alerts import AlertType
from reknit.status.json_report import inexact_in_words

from .rule import Rule

# ----------------------------------------------------------------------------------------------------------- Divergence


AGAIN = 2  # divergences on one node, in one run, from which on its memory is suspected
_REFUSED = {
    "data": "has other data or labels than the others",
    "gradient": "computes other gradients than the others from equal data and weights",
}
_HINTS = {
    "data": "compare its files with those of another node; nothing that it computed in that step was used",
    "gradient": "check whether the script depends on untracked state, a file or an environment variable; if it does "
    "not, test the node's processor and memory. No result of this worker was used in that step",
}
_SHARED = (
    "What a script does after the loop over the micro-batches must be the same on all workers: no clock, no file, no "
    "ring.id, no loss of its own, nothing that is kept untracked"
)
_HOW = {
    "own": "it saw its own bits change",
    "majority": "the majority agrees on others",
    "script": "so many differ that its script has made them",
}
_OTHER = {"result": "another result of", "weights": "other weights in", "state": "another state after"}


def _diverged(view: View, _now: float) -> Iterable[Finding]:
    """A worker held other bits than the others and has not caught up again."""
    for event in view.incidents.diverged.values():
        if event.what in _REFUSED:
            reason = f"{event.worker} on {event.node} {_REFUSED[event.what]} (step {event.step}); it was put out"
            yield Finding(AlertType.DIVERGED_WORKER_EVICTED, event.worker, reason, _HINTS[event.what])
            continue
        hint = f"once can happen; if {event.node} does it again, test its memory"
        if event.by == "script":
            hint = "see its log; if it does so again it is put out. " + _SHARED
        yield Finding(AlertType.WORKER_DIVERGED, event.worker, f"{_told(event)}; it learns anew", hint)


def _repeated_divergence(view: View, _now: float) -> Iterable[Finding]:
    """Workers of one node diverged more than once in this run."""
    for node, events in view.incidents.nodes_diverged.items():
        if len(events) >= AGAIN:
            steps = ", ".join(str(e.step) for e in events)
            reason = f"workers on {node} diverged {len(events)} times in this run (steps {steps}): bad memory is likely"
            hint = f"take it out: reknit drain {node}; then test its memory (memtest86+, edac-util, rasdaemon)"
            yield Finding(AlertType.REPEATED_DIVERGENCE, node, reason, hint)


def _nondeterministic(view: View, _now: float) -> Iterable[Finding]:
    """Workers whose arithmetic differs take part, as --numerics relaxed allows, or the script is not reproducible."""
    for worker, difference in view.status.inexact.items():
        reason = f"the run is not exact: {inexact_in_words(worker, difference)}"
        hint = "without --numerics relaxed it would be refused" if worker else ""
        yield Finding(AlertType.RUN_NONDETERMINISTIC, worker or view.job, reason, hint)


def _evaluation_mismatch(view: View, _now: float) -> Iterable[Finding]:
    """Two workers measured the same micro-batch of an evaluation and got different values."""
    event = view.incidents.differed
    if event is not None:
        what = f"{len(event.micro_batches)} micro-batches of an evaluation after step {event.step}"
        reason = f"{event.worker} measured {what} otherwise than others: {event.detail} (there: {event.first})"
        hint = "measure must give the same for the same weights and samples: no state of its own, no clock, no file"
        yield Finding(AlertType.EVALUATION_MISMATCH, event.worker, reason, hint)


def _told(event: WorkerDiverged) -> str:
    held = f"{event.worker} on {event.node} held {_OTHER[event.what]} step {event.step}"
    return f"{held} ({_HOW[event.by]}); none of it was committed"


# ---------------------------------------------------------------------------------------------------- Non-finite values
# A gradient alone may be not finite now and then in a healthy run of mixed precision: its scaler skips that step.


MOST_SLOTS = 3
MOST_SAMPLES = 8
CALM = 10.0  # seconds without such a gradient until the alert is cleared


def _non_finite_loss(view: View, _now: float) -> Iterable[Finding]:
    """The loss is not finite since some step."""
    status = view.status
    if status.not_finite >= 0:
        value = "" if status.loss is None or status.loss == status.loss else " (nan)"
        told = view.incidents.not_finite
        first = told[0] if told is not None and told[0].step <= status.not_finite else None
        reason = f"the loss is not finite{value} since step {status.not_finite}{_from(first)}"
        where = f"; the newest checkpoint is of step {status.saving.step}" if status.saving.step >= 0 else ""
        hint = f"stop and look at the samples and the learning rate of that step{where}"
        yield Finding(AlertType.NON_FINITE_LOSS, view.job, reason, hint)


def _non_finite_gradient(view: View, _now: float) -> Iterable[Finding]:
    """The loss is finite, the gradient of some step was not."""
    told = view.incidents.not_finite
    if told is not None and view.status.not_finite < 0:
        newest = told[1]
        reason = f"the gradient of step {newest.step} is not finite{_from(newest)}"
        hint = "with a GradScaler that is usual now and then; without one the weights are spoilt"
        yield Finding(AlertType.NON_FINITE_GRADIENT, view.job, reason, hint, release=CALM)


def _from(event: StepNotFinite | None) -> str:
    if event is None or not event.slots:
        return ""
    rest = len(event.slots) - MOST_SLOTS
    more = f" and {rest} more slots" if rest > 0 else ""
    step = f" of step {event.step}"
    return f": it came from {', '.join(_slot(s) for s in event.slots[:MOST_SLOTS])}{more}{step}"


def _slot(slot: SlotNotFinite) -> str:
    ids = ", ".join(map(str, slot.samples[:MOST_SAMPLES])) + (", …" if len(slot.samples) > MOST_SAMPLES else "")
    return f"slot {slot.slot} ({slot.worker}, samples {ids})"


RULES = (
    Rule((AlertType.WORKER_DIVERGED, AlertType.DIVERGED_WORKER_EVICTED), _diverged),
    Rule((AlertType.REPEATED_DIVERGENCE,), _repeated_divergence),
    Rule((AlertType.RUN_NONDETERMINISTIC,), _nondeterministic, clears_at_end=True),
    Rule((AlertType.EVALUATION_MISMATCH,), _evaluation_mismatch),
    Rule((AlertType.NON_FINITE_LOSS,), _non_finite_loss),
    Rule((AlertType.NON_FINITE_GRADIENT,), _non_finite_gradient),
)
