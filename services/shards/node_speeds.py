"""How fast workers are known to compute before they are measured: by what their nodes say, and from before.

By it a job on unequal machines is split well from its first step on, and a worker that takes another one's place has
its share at once. All of it is on the log: the newest word counts, and what is measured corrects it (pace.py). A speed
is a number beside the others', 1: as most.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence

from reknit.events import Member

Speeds = Mapping[tuple[str, ...], float]  # (node,) or (node, worker) -> speed


def said(speeds: Speeds, node: str, speed: float) -> Speeds:
    """Take in what a node says of itself: it counts for all its workers."""
    return {key: known for key, known in speeds.items() if key[0] != node} | {(node,): speed}


def measured(speeds: Speeds, members: Sequence[Member], found: Mapping[str, float]) -> Speeds:
    """Take in what a plan tells of its workers; one that its node has not had yet is taken to be like the others."""
    if not found:  # as in most plans
        return speeds
    known, nodes = dict(speeds), dict[str, list[float]]()
    for member in members:
        if (speed := found.get(member.worker)) is not None:
            known[member.node, member.worker] = speed
            nodes.setdefault(member.node, []).append(speed)
    return known | {(node,): statistics.median(each) for node, each in nodes.items()}


def speed_of(speeds: Speeds, member: Member) -> float:
    """Return how fast a worker is known to be."""
    return speeds.get((member.node, member.worker), speeds.get((member.node,), 1.0))


def expected(speeds: Speeds, members: Sequence[Member], seconds: Mapping[str, float]) -> dict[str, float]:
    """Return how long each member computes a slot: the measured `seconds`, or what its speed makes of the others'."""
    usual = _usual(speeds, members, seconds)
    return {m.worker: seconds.get(m.worker) or usual / speed_of(speeds, m) for m in members}


def beside(speeds: Speeds, members: Sequence[Member], seconds: Mapping[str, float]) -> dict[str, float]:
    """Return the speeds of measured workers, in terms of those that are known."""
    usual = _usual(speeds, members, seconds)
    return {worker: float(f"{usual / took:.3g}") for worker, took in seconds.items()}


def _usual(speeds: Speeds, members: Sequence[Member], seconds: Mapping[str, float]) -> float:
    """Seconds that a worker of speed 1 computes a slot; 1 if nobody was measured, as only proportions count then."""
    found = [seconds[m.worker] * speed_of(speeds, m) for m in members if m.worker in seconds]
    return statistics.median_low(found) if found else 1.0
