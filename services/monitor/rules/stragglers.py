"""Rules about slow workers.

Collectives give all workers the same step time. Restart mode therefore compares the share of time
that each rank has measured in collectives, and ring mode the compute time per micro-batch.
"""

from __future__ import annotations

import bisect
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from reknit._utils.formatting import format_count, format_names
from reknit.config.hosts import speed_of
from reknit.events import Waits
from reknit.events.heartbeats import WAIT_WINDOW_SECONDS, WAIT_WINDOWS
from reknit.job.sampling.micro_batch_assignment import optimal_step_seconds
from reknit.job.status.alerts import AlertType
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import (
    SAMPLE_INTERVAL,
    Trend,
    View,
)

from . import Findings, rule, with_drain, with_replacement, with_spare


class Threshold(NamedTuple):
    """A limit that is lower for an active alert, so that the alert does not flap."""

    raise_at: float
    clear_at: float

    def of(self, view: View, subject: str) -> float:
        """Return the limit that currently applies to a subject."""
        return self.clear_at if ("straggler", subject) in view.status.alerts else self.raise_at


LOST_TIME = Threshold(0.15, 0.08)  # The share of their time that the other ranks lose to one rank.
SLOWNESS = Threshold(2.0, 1.5)  # A worker's compute time, relative to the median of its peers.
IDLE_TIME = Threshold(0.25, 0.125)  # The share of a step's compute time in which workers are idle.

HOLD = 10.0
SLOW_RANK_RELEASE = 2 * WAIT_WINDOW_SECONDS
# A node that is twice as slow costs its peers half of their time. The margin allows for the
# sampling error, and for the time of the collectives themselves.
SLOW_NODE_LOST_TIME = 0.4
SLOW_NODE_HOLD = 120.0
NOISE_SECONDS = 0.002  # Smaller differences in the time per micro-batch are ignored.
MIN_IDLE_SECONDS = 0.02
DRAIN_THRESHOLD = 0.8  # A drain is suggested if it cuts the compute time to this fraction.
# A worsening straggler has reached this slowness, and has slowed by this factor within its trend.
MIN_SLOWDOWN = 3.0
MIN_WORSENING = 1.5
MIN_WORSENING_SECONDS = 60.0


def median_without(ordered: list[float], value: float) -> float:
    """Return the median of at least two sorted values, excluding one occurrence of `value`."""
    excluded = bisect.bisect_left(ordered, value)
    middle = ((len(ordered) - 2) // 2, (len(ordered) - 1) // 2)
    return sum(ordered[index if index < excluded else index + 1] for index in middle) / 2


class Delay(NamedTuple):
    """How one rank affects its peers, as fractions of their time in each window."""

    lost: list[float]
    waiting: list[float]  # Their time in collectives, for any reason.

    def exceeds(self, limit: float) -> bool:
        """Return whether the mean loss reaches a limit, and is not due to a single long pause."""
        return min(self.lost) >= limit / 2 and fmean(self.lost) >= limit


def find_delays(waits: Mapping[int, Waits]) -> dict[int, Delay]:
    """Return each rank's delay. If ranks wait 40%, 40% and 10%, the last costs its peers 30%."""
    # A rank without a collective in some window hangs, or does not take part in training.
    ranks = [rank for rank in waits if all(window.active for window in waits[rank].windows)]
    if len(ranks) < 2:
        return {}
    delays = {rank: Delay([], []) for rank in ranks}
    for windows in zip(*(waits[rank].windows for rank in ranks), strict=False):
        ordered = sorted(window.waiting for window in windows)
        for rank, own in zip(ranks, windows, strict=True):
            peer_wait = median_without(ordered, own.waiting)
            lost = peer_wait - own.waiting
            if rank == 0:  # Scripts evaluate and save on rank 0, so its extra pauses are intended.
                peer_pause = median_without(sorted(window.paused for window in windows), own.paused)
                lost -= max(own.paused - peer_pause, 0.0)
            delays[rank].lost.append(lost)
            delays[rank].waiting.append(peer_wait)
    return delays


@rule(AlertType.SLOW_RANK, AlertType.SLOW_NODE, heartbeats=0.0)
def _slow_ranks(view: View) -> Findings:
    status = view.status
    members = status.world.members if status.world else ()
    waits = {
        status.ranks[heartbeat.worker]: heartbeat.waits
        for heartbeat in view.heartbeats
        if heartbeat.waits and status.find_member(heartbeat.worker, heartbeat.incarnation)
    }
    delays = find_delays(waits)
    by_node = defaultdict(list)  # A slow node usually slows all of its ranks.
    for rank, delay in delays.items():
        node = members[rank].node
        if delay.exceeds(LOST_TIME.of(view, node)):
            by_node[node].append(rank)

    for node, ranks in by_node.items():
        rank = max(ranks, key=lambda rank: (bool(waits[rank].stack), fmean(delays[rank].lost)))
        lost, waiting = map(fmean, delays[rank])
        reason = (
            f"rank {rank} on {node} is slow: the other ranks spent {lost:.0%} of the last "
            f"{WAIT_WINDOWS * WAIT_WINDOW_SECONDS:.0f} s waiting for it, which is "
            f"{lost / waiting:.0%} of their time in collectives"
        )
        if others := [f"rank {other}" for other in ranks if other != rank]:
            reason += f"; also slow on this node: {format_names(others, 8)}"
        finding = Finding(
            AlertType.SLOW_RANK,
            node,
            reason,
            f"the stack shows where rank {rank} was most often found outside collectives; check "
            f"its data loading, its device and what else runs on {node}, or remove the node with "
            f"`reknit drain {node}` if the job has a spare or may shrink",
            release=SLOW_RANK_RELEASE,
            details=waits[rank].stack,
        )
        yield finding
        # A proposal ends with a restart or with its verdict. Both clear the alert, so that a node
        # that stays slow is proposed again.
        is_severe = any(delays[rank].exceeds(SLOW_NODE_LOST_TIME) for rank in ranks)
        if is_severe and not _has_proposal_expired(view, node):
            yield with_spare(view, replace(finding, alert=AlertType.SLOW_NODE, hold=SLOW_NODE_HOLD))


def _has_proposal_expired(view: View, node: str) -> bool:
    key = ("straggler", node)
    alert, judgment = view.status.alerts.get(key), view.status.restart.judgments.get(node)
    if not (alert and alert.remedy and judgment and judgment.until):
        return False
    return view.status.raised_at[key] < judgment.until < view.broker_time


def _declared_speeds(view: View) -> dict[str, float]:
    """Return the `speed` label of each computing worker's node, or 1 by default."""
    speeds = {}
    for worker in view.computing:
        node = view.status.nodes.get(view.status.workers[worker.worker].node)
        speeds[worker.worker] = speed_of(node.labels if node else {}) or 1.0
    return speeds


def _slow_workers(view: View, speeds: Mapping[str, float]) -> Iterable[tuple[str, float, float]]:
    """Yield each measurably slow worker, with its actual and its expected time per micro-batch."""
    if len(speeds) < 2:
        return
    ordered = sorted(worker.compute_seconds * speeds[worker.worker] for worker in view.computing)
    for worker in view.computing:
        actual, speed = worker.compute_seconds, speeds[worker.worker]
        expected = median_without(ordered, actual * speed) / speed
        if actual - expected >= NOISE_SECONDS:
            yield worker.worker, actual, expected


def measure(view: View) -> None:
    """Extend the trends of the slow ring workers, and forget those of all others."""
    previous, view.slowness = view.slowness, {}
    for worker, actual, expected in _slow_workers(view, _declared_speeds(view)):
        if actual / expected >= SLOWNESS.clear_at:
            trend = view.slowness[worker] = previous.get(worker, Trend())
            trend.add(view.now, actual / expected)


@rule(AlertType.STRAGGLER, heartbeats=HOLD)
def _stragglers(view: View) -> Findings:
    speeds = _declared_speeds(view)
    for worker, actual, expected in _slow_workers(view, speeds):
        if actual <= SLOWNESS.of(view, worker) * expected:
            continue
        node = view.status.workers[worker].node
        speed = speeds[worker]
        declared = "" if speed == 1 else f" as expected for speed={speed:g}"
        has_labeled_peers = any(speeds[peer] != 1 for peer in speeds if peer != worker)
        normalized = " when normalized to speed=1" if has_labeled_peers else ""
        yield Finding(
            AlertType.STRAGGLER,
            worker,
            f"{worker} on {node} takes {_ms(actual)} per micro-batch, and the other workers take "
            f"{_ms(expected * speed)}{normalized} ({actual / expected:.1f} times as "
            f"long{declared})",
            f"check what else runs on {node}; the worker is assigned fewer micro-batches in the "
            "meantime. If the machine is simply slower, start it with --label "
            f"speed={speed * expected / actual:.1g}",
            HOLD,
            release=5.0,
        )


@rule(AlertType.STRAGGLER_WORSENING, heartbeats=SAMPLE_INTERVAL)
def _worsening_stragglers(view: View) -> Findings:
    for worker, trend in view.slowness.items():
        if trend.span < MIN_WORSENING_SECONDS or not trend.slope():
            continue
        values = list(trend.values)
        third = len(values) // 3
        first, last = fmean(values[:third]), fmean(values[-third:])
        if last < max(MIN_SLOWDOWN, MIN_WORSENING * first):
            continue
        node = view.status.workers[worker].node
        finding = Finding(
            AlertType.STRAGGLER_WORSENING,
            worker,
            f"{worker} on {node} is slowing down: it takes {last:.1f} times as long per "
            f"micro-batch as the other workers, up from {first:.1f} times {trend.span / 60:.0f} "
            "minutes ago",
            f"check what else runs on {node}, and whether its CPU is overheating",
            HOLD,
            release=10.0,
        )
        if node in view.slow_nodes:  # A replacement has also slowed, so the machine is at fault.
            yield with_drain(view, node, finding)
        else:
            yield with_replacement(view, finding)


@rule(AlertType.LOAD_IMBALANCE, heartbeats=HOLD)
def _load_imbalance(view: View) -> Findings:
    """Find idle workers, if smaller micro-batches or draining the slowest worker would help."""
    terms, slots = view.status.terms, view.status.slots
    workers = sorted(view.computing, key=lambda worker: (worker.compute_seconds, worker.worker))
    has_all_heartbeats = sum(worker.slots for worker in view.heartbeats) == slots
    if len(workers) < 2 or not terms or not has_all_heartbeats:
        return
    # Two workers that need 10 ms per slot compute three slots in 20 ms, but ideally in 15 ms.
    durations = [worker.compute_seconds for worker in workers]
    seconds = optimal_step_seconds(slots, durations)
    ideal = slots / sum(1 / duration for duration in durations)
    if seconds - ideal < max(MIN_IDLE_SECONDS, IDLE_TIME.of(view, view.job) * seconds):
        return

    hints = []
    size = terms.micro_batch
    for parts in range(2, 9):
        if not size or size % parts:
            continue
        # The split must remove more than half of the idle time.
        if optimal_step_seconds(parts * slots, durations) / parts < (seconds + ideal) / 2:
            hints.append(
                f"split the same batch into smaller micro-batches: use --slots {parts * slots} and "
                f"a micro-batch size of {size // parts} instead of {size}"
            )
            break
    drained = optimal_step_seconds(slots, durations[:-1])
    if drained < DRAIN_THRESHOLD * seconds:
        hints.append(
            f"run `reknit drain {workers[-1].worker}`, which would reduce the compute time to "
            f"{_ms(drained)}"
        )
    if hints:
        yield Finding(
            AlertType.LOAD_IMBALANCE,
            view.job,
            f"{format_count(slots, 'slot')} cannot be balanced across these "
            f"{format_count(len(workers), 'worker')}, which are idle for {1 - ideal / seconds:.0%} "
            f"of the {_ms(seconds)} of compute time per step",
            "; or ".join(hints),
            hold=30.0,
            release=30.0,
        )


def _ms(seconds: float) -> str:
    return f"{seconds * 1e3:.0f} ms"
