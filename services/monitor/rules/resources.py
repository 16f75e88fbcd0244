"""Rules that predict that a node will run out of memory or disk space."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View
from reknit.services.monitor.trends import MIN_TREND_SECONDS, Trend, runs_out
from reknit.status.alerts import AlertType

from . import remediation
from .rule import Rule

# --------------------------------------------------------------------------------------------------------------- Memory


MEMORY_HORIZON = 600.0  # seconds to the end of the free memory at the present growth
MIN_MEMORY_GROWTH = 64 << 20
HOLD = 10.0
RELEASE = 30.0
MIB = 1 << 20
STILL = 0.25  # share of the time in which nothing on the node could go on for want of memory
STILL_FOR = 15.0


def _memory_growth(view: View, _now: float) -> Iterable[Finding]:
    """A node's workers fill its free memory soon; named is the one that grows fastest."""
    trends: dict[str, dict[str, Trend]] = {}
    for worker in view.status.members:
        if trend := view.signs.memory.get(worker.worker):
            trends.setdefault(worker.node, {})[worker.worker] = trend
    return [f for node, found in trends.items() if node in view.status.nodes for f in _on_node(view, node, found)]


def _on_node(view: View, node: str, trends: Mapping[str, Trend]) -> Iterable[Finding]:
    pulse = view.status.nodes[node].pulse
    if pulse is None or pulse.memory_free <= 0:
        return
    slopes = {w: slope for w, t in trends.items() if t.grown >= MIN_MEMORY_GROWTH and (slope := t.slope()) > 0}
    if not slopes:
        return
    fastest = max(slopes, key=lambda w: (slopes[w], w))
    left = pulse.memory_free / sum(slopes.values())
    if runs_out(left, trends[fastest].span, MEMORY_HORIZON):
        pace, free = slopes[fastest] * 60 / MIB, pulse.memory_free // MIB
        lasts = f"{left / 60:.0f} minutes" if left >= 90 else f"{left:.0f} seconds"
        reason = (
            f"{fastest} on {node} grows by {pace:.0f} MiB a minute; the {free} MiB that are free there last for "
            f"about {lasts}"
        )
        cure = remediation.replace(view, fastest, "look for what the script keeps from step to step")
        yield Finding(AlertType.MEMORY_GROWTH, fastest, reason, **cure, hold=min(HOLD, left / 10), release=RELEASE)


def _memory_pressure(view: View, _now: float) -> Iterable[Finding]:
    """All work on a node stands still again and again, until memory is found: the kernel will soon kill somebody."""
    for name, node in view.status.nodes.items():
        share = node.pulse.pressure.get("memory", 0.0) if node.up and node.pulse is not None else 0.0
        if share >= STILL:
            reason = f"{name} stands still {share:.0%} of the time for want of memory"
            cure = remediation.drain(view, name, f"see what else runs on {name}, or give it fewer workers")
            yield Finding(AlertType.MEMORY_PRESSURE, name, reason, **cure, hold=STILL_FOR, release=RELEASE)


# ----------------------------------------------------------------------------------------------------------- Disk space


DISK_HORIZON = 900.0  # seconds to the end of the disk at the present growth
MIN_DISK_GROWTH = 16 << 20
LEAST_FREE = 64 << 20  # bytes below which a disk counts as full whatever it does


def _disk_space_low(view: View, _now: float) -> Iterable[Finding]:
    """A disk is full soon. Where the others' fills as well it may be the same one, and nobody is helped by leaving."""
    found = {name: why for name in view.status.nodes if (why := _full_soon(view, name))}
    for node, reason in found.items():
        by_hand = f"make room on the disk of {node}'s logs, or keep fewer checkpoints there"
        others = {w.node for w in view.status.members} - found.keys()
        cure = remediation.drain(view, node, by_hand)
        if not others:
            cure = remediation.Remediation(suggestion=by_hand, remedy="", target="")
        yield Finding(AlertType.DISK_SPACE_LOW, node, reason, **cure, hold=HOLD, release=RELEASE)


def _full_soon(view: View, node: str) -> str:
    pulse, trend = view.status.nodes[node].pulse, view.signs.disks.get(node)
    if pulse is None or trend is None or pulse.disk_free <= 0 or not view.status.nodes[node].up:
        return ""
    free = pulse.disk_free
    if free < LEAST_FREE:
        return f"the disk of {node}'s logs has {free // MIB} MiB left"
    slope = trend.slope() if trend.grown >= MIN_DISK_GROWTH else 0.0
    if slope <= 0 or not runs_out(free / slope, trend.span, DISK_HORIZON):
        return ""
    return (
        f"the disk of {node}'s logs fills by {slope * 60 / MIB:.0f} MiB a minute; its {free // MIB} MiB last for "
        f"about {free / slope / 60:.0f} minutes"
    )


RULES = (
    Rule((AlertType.MEMORY_GROWTH,), _memory_growth, clears_at_end=True, heartbeat_seconds=MIN_TREND_SECONDS),
    Rule((AlertType.MEMORY_PRESSURE,), _memory_pressure, clears_at_end=True, heartbeat_seconds=MIN_TREND_SECONDS),
    Rule((AlertType.DISK_SPACE_LOW,), _disk_space_low, clears_at_end=True, heartbeat_seconds=MIN_TREND_SECONDS),
)
