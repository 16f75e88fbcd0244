"""Divergence: a worker with other bits than the others, a node where that happens again, a run that is not exact."""

from __future__ import annotations

from collections.abc import Iterable

from reknit.events import WorkerDiverged
from reknit.services.monitor.alerts.finding import Finding
from reknit.services.monitor.view import View
from reknit.status.json_report import inexact_in_words

from .rule import Rule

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


def diverged(view: View, _now: float) -> Iterable[Finding]:
    """A worker held other bits than the others and has not caught up again."""
    for event in view.incidents.diverged.values():
        if event.what in _REFUSED:
            reason = f"{event.worker} on {event.node} {_REFUSED[event.what]} (step {event.step}); it was put out"
            yield Finding("worker-diverged", event.worker, "critical", reason, _HINTS[event.what])
            continue
        hint = f"once can happen; if {event.node} does it again, test its memory"
        if event.by == "script":
            hint = "see its log; if it does so again it is put out. " + _SHARED
        yield Finding("worker-diverged", event.worker, "warning", f"{_told(event)}; it learns anew", hint)


def again(view: View, _now: float) -> Iterable[Finding]:
    """Workers of one node diverged more than once in this run."""
    for node, events in view.incidents.nodes_diverged.items():
        if len(events) >= AGAIN:
            steps = ", ".join(str(e.step) for e in events)
            reason = f"workers on {node} diverged {len(events)} times in this run (steps {steps}): bad memory is likely"
            hint = f"take it out: reknit drain {node}; then test its memory (memtest86+, edac-util, rasdaemon)"
            yield Finding("node-diverges", node, "critical", reason, hint)


def inexact(view: View, _now: float) -> Iterable[Finding]:
    """Workers whose arithmetic differs take part, as --numerics relaxed allows, or the script is not reproducible."""
    for worker, difference in view.status.inexact.items():
        reason = f"the run is not exact: {inexact_in_words(worker, difference)}"
        hint = "without --numerics relaxed it would be refused" if worker else ""
        yield Finding("run-not-exact", worker or view.job, "warning", reason, hint)


def measured_otherwise(view: View, _now: float) -> Iterable[Finding]:
    """Two workers measured the same micro-batch of an evaluation and got different values."""
    event = view.incidents.differed
    if event is not None:
        what = f"{len(event.micro_batches)} micro-batches of an evaluation after step {event.step}"
        reason = f"{event.worker} measured {what} otherwise than others: {event.detail} (there: {event.first})"
        hint = "measure must give the same for the same weights and samples: no state of its own, no clock, no file"
        yield Finding("evaluation-differs", event.worker, "critical", reason, hint)


def _told(event: WorkerDiverged) -> str:
    held = f"{event.worker} on {event.node} held {_OTHER[event.what]} step {event.step}"
    return f"{held} ({_HOW[event.by]}); none of it was committed"


RULES = (
    Rule(("worker-diverged",), diverged),
    Rule(("node-diverges",), again),
    Rule(("run-not-exact",), inexact, ends=True),
    Rule(("evaluation-differs",), measured_otherwise),
)
