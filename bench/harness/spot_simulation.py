"""A seeded simulation of goodput on many spot instances.

It performs no I/O. goodput_sim.py lists its assumptions.
"""

from __future__ import annotations

import math
import random
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from harness.spot_trace import EventCost


@dataclass(frozen=True)
class Assumptions:
    """The parameters of the simulated cluster, none of which is measured. All times are in seconds.

    Attributes:
        seconds: The simulated time.
        lifetime: The mean time until an instance is preempted.
        absence: The mean time until a preempted instance is replaced.
        notice_share: The fraction of preemptions that have a notice.
        admit_every: The interval at which the job admits all waiting instances together.
    """

    seconds: float = 86_400.0
    lifetime: float = 86_400.0
    absence: float = 600.0
    notice_share: float = 0.5
    admit_every: float = 300.0


@dataclass(frozen=True)
class Costs:
    """The seconds for which each kind of event stalls a system, and the seconds that a new node needs to join."""

    kill_stall: float
    notice_stall: float
    return_stall: float
    join: float


@dataclass(frozen=True)
class Instance:
    """The lifetime of one spot instance, and whether its preemption has a notice."""

    start: float
    end: float
    notice: bool


def calibrate(measured: Sequence[EventCost]) -> Costs:
    """Return the mean costs of the measured events, which must include each kind of event."""

    def stall(kind: str) -> float:
        return statistics.fmean(cost.stall_s for cost in measured if cost.kind == kind)

    join = statistics.fmean(cost.join_s for cost in measured if cost.join_s is not None)
    return Costs(stall("kill"), stall("notice"), stall("return"), join)


def draw_instances(nodes: int, assumptions: Assumptions, seed: int) -> list[Instance]:
    """Return the successive instances of each node, with exponentially distributed lifetimes and absences."""
    rng = random.Random(seed)
    instances = []
    for _ in range(nodes):
        start = 0.0
        while start < assumptions.seconds:
            end = start + rng.expovariate(1 / assumptions.lifetime)
            instances.append(Instance(start, end, rng.random() < assumptions.notice_share))
            start = end + rng.expovariate(1 / assumptions.absence)
    return instances


def availability(instances: Sequence[Instance], nodes: int, assumptions: Assumptions) -> float:
    """Return the fraction of the nodes that exist on average, which is the upper bound of the goodput."""
    node_seconds = sum(
        min(instance.end, assumptions.seconds) - instance.start for instance in instances
    )
    return node_seconds / (nodes * assumptions.seconds)


def goodput(
    instances: Sequence[Instance], nodes: int, costs: Costs, assumptions: Assumptions
) -> float:
    """Return the simulated useful work as a fraction of the work of a failure-free run."""
    # Each entry has the time, the change of the number of training nodes, and the stall.
    changes = []
    for instance in instances:
        admitted, stall = 0.0, 0.0
        if instance.start:
            admitted = (
                math.ceil((instance.start + costs.join) / assumptions.admit_every)
                * assumptions.admit_every
            )
            stall = costs.return_stall
        if admitted < instance.end:
            changes.append((admitted, 1, stall))
            changes.append(
                (instance.end, -1, costs.notice_stall if instance.notice else costs.kill_stall)
            )
    changes = sorted(change for change in changes if change[0] < assumptions.seconds)
    node_seconds, training, productive_from = 0.0, 0, 0.0
    for time, change, stall in [*changes, (assumptions.seconds, 0, 0.0)]:
        node_seconds += training * max(0.0, time - productive_from)
        training += change
        productive_from = max(productive_from, time + stall)
    return node_seconds / (nodes * assumptions.seconds)
