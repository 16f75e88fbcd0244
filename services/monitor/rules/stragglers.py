"""Rules about slow workers and unevenly distributed slots.

Workers are compared by their compute time per slot, because the all-reduce makes their step times equal. A node with
a label such as `speed=0.5` is compared with the speed that it declares.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable

from reknit.config.labels import speed_of
from reknit.runtime.formatting import counted
from reknit.sampling.micro_batch_assignment import soonest
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View
from reknit.services.monitor.trends import SAMPLE_INTERVAL
from reknit.status.alerts import AlertType

from . import remediation
from .rule import Rule

RAISE_AT = 2.0
CLEAR_AT = 1.5  # times the median of the others
HOLD = 10.0
RELEASE = 5.0
LEAST_SECONDS = 0.002  # differences below this, a slot, are noise
WASTED = 0.25  # part of the workers' time in which they wait for each other, for want of slots
LEAST_WASTED = 0.02  # and the least seconds of it, a step
HELD_UP = 0.8  # part of a step's compute time that must do without the slowest worker for it to be named
FINER = range(2, 9)  # times as many slots that are thought of


def _compute_times(view: View, now: float) -> dict[str, tuple[float, float]]:
    """Return how long each worker computes a slot, and how long it should by the median of the others; {}: only one."""
    seconds = _seconds(view, now)
    speeds = {w: _said(view, w) for w in seconds}
    ordered = sorted(own * speeds[w] for w, own in seconds.items())
    if len(ordered) < 2:
        return {}
    return {w: (own, median_without(ordered, own * speeds[w]) / speeds[w]) for w, own in seconds.items()}


def slowness(view: View, now: float) -> dict[str, float]:
    """Return how many times as long as the others each worker computes, 1 if the difference is noise."""
    times = _compute_times(view, now)
    return {w: own / usual if own - usual >= LEAST_SECONDS else 1.0 for w, (own, usual) in times.items()}


def _straggler(view: View, now: float) -> Iterable[Finding]:
    """A worker computes much slower than the others."""
    for worker, (own, usual) in _compute_times(view, now).items():
        limit = CLEAR_AT if (AlertType.STRAGGLER.value.name, worker) in view.raised else RAISE_AT
        if own <= limit * usual or own - usual < LEAST_SECONDS:
            continue
        node, speed = view.status.workers[worker].node, _said(view, worker)
        reason = (
            f"{worker} on {node} computes a slot in {own * 1e3:.0f} ms, the others in {usual * speed * 1e3:.0f} ms "
            f"({own / usual:.1f} times as long{f' as its speed={speed:g} allows' if speed != 1 else ''})"
        )
        hint = (
            f"see what else runs on {node}; the plan gives it fewer slots meanwhile. "
            f"If that machine is just slower, start it with --label speed={speed * usual / own:.1g}"
        )
        yield Finding(AlertType.STRAGGLER, worker, reason, hint, hold=HOLD, release=RELEASE)


def _seconds(view: View, now: float) -> dict[str, float]:
    """How long each worker that has slots computes one."""
    return {p.worker: p.compute_seconds for p in view.fresh(now) if p.slots > 0 and p.compute_seconds > 0}


def _said(view: View, worker: str) -> float:
    """How fast a worker's node says that it is."""
    node = view.status.nodes.get(view.status.workers[worker].node)
    return speed_of(node.labels) or 1.0 if node else 1.0


def _load_imbalance(view: View, now: float) -> Iterable[Finding]:
    """Workers wait for each other, and more slots, or one worker less, would help."""
    seconds, slots, terms = _seconds(view, now), view.status.slots, view.status.terms
    if len(seconds) < 2 or terms is None or sum(p.slots for p in view.fresh(now)) != slots:
        return  # not everybody was heard
    each = list(seconds.values())
    takes, ideal = soonest(slots, each), slots / sum(1 / took for took in each)
    wasted = WASTED if (AlertType.LOAD_IMBALANCE.value.name, view.job) not in view.raised else WASTED / 2
    if takes - ideal < max(LEAST_WASTED, wasted * takes):
        return
    enough, samples = (takes + ideal) / 2, terms.micro_batch
    finer = next((n for n in FINER if samples and samples % n == 0 and soonest(n * slots, each) / n < enough), 0)
    slowest = max(seconds, key=lambda worker: (seconds[worker], worker))
    without = soonest(slots, [took for worker, took in seconds.items() if worker != slowest])
    hints = []
    if finer:
        size = f"{counted(samples // finer, 'sample')} a micro-batch instead of {samples}"
        hints.append(f"the same batch in smaller pieces: --slots {finer * slots}, and {size}")
    if without < HELD_UP * takes:
        hints.append(f"`reknit drain {slowest}`: without it that takes {without * 1e3:.0f} ms")
    if hints:
        reason = (
            f"{counted(slots, 'slot')} cannot be shared out well among {counted(len(each), 'worker')} like these: "
            f"they wait for each other {1 - ideal / takes:.0%} of the {takes * 1e3:.0f} ms that a step is computed"
        )
        yield Finding(AlertType.LOAD_IMBALANCE, view.job, reason, "; or ".join(hints), hold=3 * HOLD, release=3 * HOLD)


def median_without(ordered: list[float], value: float) -> float:
    """Return the median of sorted values, at least two, less one that equals `value`."""
    at, left = bisect.bisect_left(ordered, value), len(ordered) - 1

    def nth(i: int) -> float:
        return ordered[i if i < at else i + 1]

    return (nth((left - 1) // 2) + nth(left // 2)) / 2


# ------------------------------------------------------------------------------------------------- Worsening stragglers


SLOW = 3.0  # times as long as the others
WORSE = 1.5  # the last third of what was seen, in terms of the first
ENOUGH = 60.0  # seconds of it
WORSENING_RELEASE = 10.0


def _worsening(view: View, _now: float) -> Iterable[Finding]:
    """A worker computes much slower than the others, and slower all the time."""
    for worker, trend in view.signs.slowness.items():
        known, values = view.status.workers.get(worker), [value for _, value in trend.samples]
        third = len(values) // 3
        if known is None or trend.span < ENOUGH or trend.slope() <= 0:
            continue
        first, last = sum(values[:third]) / third, sum(values[-third:]) / third
        if last < SLOW or last < WORSE * first:
            continue
        reason = (
            f"{worker} on {known.node} gets slower and slower: a slot takes {last:.1f} times as long as the others', "
            f"{first:.1f} times {trend.span / 60:.0f} minutes ago"
        )
        see = f"see what else runs on {known.node}, and whether its processor is hot"
        helped = known.node not in view.signs.replaced  # another process there was as slow: it is the machine
        cure = remediation.replace(view, worker, see) if helped else remediation.drain(view, known.node, see)
        yield Finding(AlertType.STRAGGLER_WORSENING, worker, reason, **cure, hold=HOLD, release=WORSENING_RELEASE)


RULES = (
    Rule((AlertType.STRAGGLER,), _straggler, clears_at_end=True, heartbeat_seconds=HOLD),
    Rule((AlertType.LOAD_IMBALANCE,), _load_imbalance, clears_at_end=True, heartbeat_seconds=HOLD),
    Rule((AlertType.STRAGGLER_WORSENING,), _worsening, clears_at_end=True, heartbeat_seconds=SAMPLE_INTERVAL),
)
