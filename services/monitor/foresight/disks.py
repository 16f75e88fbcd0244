"""Disks: that of a node's logs fills up."""

from __future__ import annotations

from collections.abc import Iterable

from reknit.services.monitor.alerts.finding import Finding
from reknit.services.monitor.rules.rule import Rule
from reknit.services.monitor.signs.trend import FIRST, runs_out
from reknit.services.monitor.view import View

from . import remedy

SOON = 900.0  # seconds to the end of the disk at the present growth
LEAST_GROWTH = 16 << 20
LEAST_FREE = 64 << 20  # bytes below which a disk counts as full whatever it does
HOLD = 10.0
RELEASE = 30.0
MIB = 1 << 20


def filling(view: View, _now: float) -> Iterable[Finding]:
    """A disk is full soon. Where the others' fills as well it may be the same one, and nobody is helped by leaving."""
    found = {name: why for name in view.status.nodes if (why := _full_soon(view, name))}
    for node, reason in found.items():
        by_hand = f"make room on the disk of {node}'s logs, or keep fewer checkpoints there"
        others = {w.node for w in view.status.members} - found.keys()
        cure = remedy.drain(view, node, by_hand)
        if not others:
            cure = remedy.Remediation(suggestion=by_hand, remedy="", target="")
        yield Finding("disk-filling", node, "warning", reason, **cure, hold=HOLD, release=RELEASE)


def _full_soon(view: View, node: str) -> str:
    pulse, trend = view.status.nodes[node].pulse, view.signs.disks.get(node)
    if pulse is None or trend is None or pulse.disk_free <= 0 or not view.status.nodes[node].up:
        return ""
    free = pulse.disk_free
    if free < LEAST_FREE:
        return f"the disk of {node}'s logs has {free // MIB} MiB left"
    slope = trend.slope() if trend.grown >= LEAST_GROWTH else 0.0
    if slope <= 0 or not runs_out(free / slope, trend.span, SOON):
        return ""
    return (
        f"the disk of {node}'s logs fills by {slope * 60 / MIB:.0f} MiB a minute; its {free // MIB} MiB last for "
        f"about {free / slope / 60:.0f} minutes"
    )


RULES = (Rule(("disk-filling",), filling, ends=True, hears=FIRST),)
