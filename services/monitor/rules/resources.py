"""Rules that predict that a node will run out of memory or disk space."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from reknit._utils.formatting import format_names
from reknit.job.status.alerts import AlertType
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View
from reknit.services.monitor.trends import MIN_TREND_SECONDS, Trend, is_exhaustion_imminent

from . import remediation
from .rule import Rule

# Seconds for which a problem must last before its alert is raised.
HOLD = 10.0
# Seconds for which a problem must be absent before its alert is cleared.
RELEASE = 30.0

MIB = 1 << 20

# ------------------------------------------------------------------------------------------- Memory


# Raise the alert if memory is predicted to run out within this many seconds.
MEMORY_HORIZON = 600.0
# Bytes by which a worker must have grown before its trend is extrapolated.
MIN_MEMORY_GROWTH = 64 << 20
# The hold is at most the remaining time divided by this number, so a fast leak is reported in time.
_HOLD_DIVISOR = 10

# Fraction of the time for which all tasks on the node were stalled on memory (Linux PSI).
PRESSURE_THRESHOLD = 0.25
# Seconds for which the pressure must last, so that a short burst raises no alert.
PRESSURE_HOLD = 15.0


def _memory_growth(view: View, _now: float) -> Iterable[Finding]:
    """Report nodes that will soon run out of memory, naming the worker that grows fastest."""
    trends: dict[str, dict[str, Trend]] = {}
    for worker in view.status.members:
        if trend := view.signals.memory.get(worker.worker):
            trends.setdefault(worker.node, {})[worker.worker] = trend
    for node, node_trends in trends.items():
        if node in view.status.nodes:
            yield from _on_node(view, node, node_trends)


def _on_node(view: View, node: str, trends: Mapping[str, Trend]) -> Iterable[Finding]:
    """Report the fastest-growing worker if the combined growth will exhaust a node's memory."""
    heartbeat = view.status.nodes[node].heartbeat
    if heartbeat is None or heartbeat.memory_free <= 0:
        return

    slopes = {}
    for worker, trend in trends.items():
        slope = trend.slope() if trend.growth >= MIN_MEMORY_GROWTH else 0.0
        if slope > 0:
            slopes[worker] = slope
    if not slopes:
        return

    fastest = max(slopes, key=lambda worker: (slopes[worker], worker))
    seconds_left = heartbeat.memory_free / sum(slopes.values())
    if is_exhaustion_imminent(seconds_left, trends[fastest].span, MEMORY_HORIZON):
        rate = slopes[fastest] * 60 / MIB
        free = heartbeat.memory_free // MIB
        remaining = f"{seconds_left:.0f} seconds"
        if seconds_left >= 90:
            remaining = f"{seconds_left / 60:.0f} minutes"
        reason = (
            f"the memory use of {fastest} on {node} is growing by {rate:.0f} MiB per minute; the "
            f"node's {free} MiB of free memory will run out in about {remaining}"
        )
        action = remediation.replace(view, fastest)
        yield Finding(
            AlertType.MEMORY_GROWTH,
            fastest,
            reason,
            **action,
            hold=min(HOLD, seconds_left / _HOLD_DIVISOR),
            release=RELEASE,
        )


def _memory_pressure(view: View, _now: float) -> Iterable[Finding]:
    """Report nodes that are often stalled on memory, which can precede an out-of-memory kill."""
    for name, node in view.status.nodes.items():
        if not node.up or node.heartbeat is None:
            continue
        share = node.heartbeat.pressure.get("memory", 0.0)
        if share >= PRESSURE_THRESHOLD:
            reason = f"{name} is stalled on memory {share:.0%} of the time"
            action = remediation.drain(
                view, name, f"check what else runs on {name}, or run fewer workers on it"
            )
            yield Finding(
                AlertType.MEMORY_PRESSURE,
                name,
                reason,
                **action,
                hold=PRESSURE_HOLD,
                release=RELEASE,
            )


# --------------------------------------------------------------------------------------- Disk space


# Raise the alert if the disk is predicted to be full within this many seconds.
DISK_HORIZON = 900.0
# Bytes by which disk use must have grown before its trend is extrapolated.
MIN_DISK_GROWTH = 16 << 20
# A disk with fewer free bytes is always reported, regardless of its trend.
MIN_FREE_BYTES = 64 << 20


def _disk_space_low(view: View, _now: float) -> Iterable[Finding]:
    """Report nodes whose disk is nearly full.

    If all nodes are affected, they may share a disk, so none is drained.
    """
    reasons = {}
    for node in view.status.nodes:
        if reason := _describe_full_disk(view, node):
            reasons[node] = reason

    unaffected = {worker.node for worker in view.status.members} - reasons.keys()
    for node, reason in reasons.items():
        hint = f"free up space on the log disk of {node}, or keep fewer checkpoints there"
        action = remediation.drain(view, node, hint) if unaffected else remediation.suggest(hint)
        yield Finding(AlertType.DISK_SPACE_LOW, node, reason, **action, hold=HOLD, release=RELEASE)


def _describe_full_disk(view: View, node: str) -> str | None:
    heartbeat = view.status.nodes[node].heartbeat
    trend = view.signals.disks.get(node)
    if heartbeat is None or trend is None:
        return None
    if heartbeat.disk_free is None or not view.status.nodes[node].up:
        return None

    free = heartbeat.disk_free
    if free < MIN_FREE_BYTES:
        return f"the log disk of {node} has {free // MIB} MiB left"
    slope = trend.slope() if trend.growth >= MIN_DISK_GROWTH else 0.0
    if slope <= 0 or not is_exhaustion_imminent(free / slope, trend.span, DISK_HORIZON):
        return None
    return (
        f"the log disk of {node} is filling at {slope * 60 / MIB:.0f} MiB per minute; the "
        f"remaining {free // MIB} MiB will run out in about {free / slope / 60:.0f} minutes"
    )


def _state_directory_failing(view: View, _now: float) -> Iterable[Finding]:
    """Report the nodes that cannot write to their state directory.

    They usually share it, so they share an alert.
    """
    problems = {}
    for name, node in view.status.nodes.items():
        if not node.up or node.heartbeat is None:
            continue
        if node.heartbeat.state_directory_problem is not None:
            problems[name] = node.heartbeat.state_directory_problem
    if problems:
        nodes = sorted(problems)
        reason = f"on {format_names(nodes, 4)}, {problems[nodes[0]]}"
        hint = "check the free space, the quota and the file server of REKNIT_HOME"
        yield Finding(AlertType.STATE_DIRECTORY_FAILING, view.job, reason, hint)


RULES = (
    Rule(
        (AlertType.STATE_DIRECTORY_FAILING,),
        _state_directory_failing,
        clears_at_end=True,
        heartbeat_seconds=2.0,  # This rule needs no trend, only a recent heartbeat of each node.
    ),
    Rule(
        (AlertType.MEMORY_GROWTH,),
        _memory_growth,
        clears_at_end=True,
        heartbeat_seconds=MIN_TREND_SECONDS,
    ),
    Rule(
        (AlertType.MEMORY_PRESSURE,),
        _memory_pressure,
        clears_at_end=True,
        heartbeat_seconds=MIN_TREND_SECONDS,
    ),
    Rule(
        (AlertType.DISK_SPACE_LOW,),
        _disk_space_low,
        clears_at_end=True,
        heartbeat_seconds=MIN_TREND_SECONDS,
    ),
)
