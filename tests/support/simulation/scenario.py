"""Simulation scenarios, which are parsed from text or generated from a seed, and `play`, which runs
them.

The text format has optional setting lines (`nodes 60`, `hubs 2`, `storm`) and one line per fault.
`Scenario.parse` reads the format that `str` produces.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Callable

from reknit.services.membership.decide import decide

from .cluster import STORM, Cluster, stream
from .fault_spec import Fault, inject, parse
from .invariants import Invariants, Violation
from .processes.membership_service import Reducer

# Earliest time of a generated fault in seconds. After a join storm, faults start later.
FIRST_FAULT = 3.0
# Maximum seconds from the last fault until all live workers are members again.
REJOIN_TIMEOUT = 20.0
CONVERGE = 60.0
"""Maximum seconds from the last fault until all gossip views agree.

Covers the suspicion timeout and anti-entropy.
"""
_POLL_INTERVAL = 1.0
# Extra seconds simulated after convergence, to check that the cluster stays stable.
_SETTLE_SECONDS = 5.0


@dataclasses.dataclass(frozen=True, slots=True)
class Scenario:
    """A cluster configuration and the faults to inject into it."""

    nodes: int  # Number of nodes, with one worker each.
    hubs: int = 1  # Number of membership service instances.
    # Whether the nodes join over a few seconds instead of starting out connected.
    storm: bool = False
    faults: tuple[Fault, ...] = ()  # Faults sorted by start time.

    def __str__(self) -> str:
        """Format the scenario as text that `parse` accepts."""
        lines = [f"nodes {self.nodes}", f"hubs {self.hubs}"]
        return "\n".join([*lines, *(["storm"] if self.storm else []), *map(str, self.faults)])

    @staticmethod
    def parse(text: str) -> Scenario:
        """Parse a scenario from text, ignoring blank lines and `#` comments."""
        found: dict[str, str] = {}
        faults = []
        for line in filter(None, (raw.partition("#")[0].strip() for raw in text.splitlines())):
            word, _, rest = line.partition(" ")
            if word == "at":
                faults.append(parse(line))
            elif word in ("nodes", "hubs", "storm"):
                found[word] = rest
            else:
                raise ValueError(f"invalid scenario line {line!r}")
        return Scenario(
            nodes=int(found.get("nodes", "50")),
            hubs=int(found.get("hubs", "1")),
            storm="storm" in found,
            faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        )


@dataclasses.dataclass(frozen=True, slots=True)
class Outcome:
    """The result of running a scenario."""

    violations: tuple[Violation, ...]  # Violated invariants.
    digest: str  # Hash of the trace, which is identical for identical seeds.
    worlds: int  # Number of membership changes.
    lines: tuple[str, ...]  # Readable trace of faults and membership changes.


def play(scenario: Scenario, seed: int, *, reducer: Reducer = decide) -> Outcome:
    """Run a scenario until the cluster has converged, and check the invariants."""
    cluster = Cluster(
        nodes=scenario.nodes,
        seed=seed,
        hubs=scenario.hubs,
        reducer=reducer,
        reports_rtt=True,
    )
    invariants = Invariants(cluster)
    cluster.start(storm=scenario.storm)
    for fault in scenario.faults:
        cluster.clock.at(fault.at, inject, cluster, fault)
    over = max((fault.ends for fault in scenario.faults), default=STORM if scenario.storm else 0.0)
    over = max([over, *(_end_time(fault) for fault in scenario.faults)])
    cluster.run(over)
    whole = _wait(cluster, invariants.membership_is_complete, REJOIN_TIMEOUT)
    _wait(cluster, invariants.views_are_equal, CONVERGE - whole)
    cluster.run(_SETTLE_SECONDS)
    invariants.membership_is_complete(final=True)
    invariants.order()
    return Outcome(
        tuple(invariants.violations),
        cluster.trace.digest,
        len(cluster.worlds),
        tuple(cluster.trace.lines),
    )


def _wait(cluster: Cluster, condition: Callable[..., bool], timeout: float) -> float:
    """Advance time until `condition` is true, and return the elapsed seconds.

    A timeout is a violation.
    """
    begin = cluster.clock.now
    while not condition() and cluster.clock.now - begin < timeout:
        cluster.run(_POLL_INTERVAL)
    condition(final=True)
    return cluster.clock.now - begin


def _end_time(fault: Fault) -> float:
    """Return the time at which a fault ends, including all rounds of a rolling restart."""
    return fault.ends + (
        int(fault.words[0]) * float(fault.words[1]) if fault.kind == "rolling" else 0.0
    )


# Random scenarios


def draw(seed: int, *, nodes: int = 50, long: bool = False) -> Scenario:
    """Generate a scenario with random network quality and two to four faults that may overlap."""
    rng = stream(seed, "scenario")
    storm = rng.random() < 0.15
    begin = STORM + 5.0 if storm else FIRST_FAULT
    faults: list[Fault] = []
    loss = rng.choice(("0%", "0%", "1%", "3%", "5%"))
    if loss != "0%":
        faults.append(Fault(0.0, "loss", (loss,)))
    if rng.random() < 0.3:
        faults += [Fault(0.0, "duplicate", ("2%",)), Fault(0.0, "reorder", ("5%",))]
    starved = rng.choice(("1%", "5%", "10%")) if rng.random() < 0.3 else ""
    at = begin
    for _ in range(rng.randint(2, 4)):
        fault = rng.choice(_DRAWN)(rng, round(at, 2))
        faults.append(fault)
        if rng.random() < 0.25:
            seconds = 60.0 if long and rng.random() < 0.3 else 5.0
            faults.append(Fault(round(at + 2 * rng.random() - 1, 2), "outage", (), seconds))
        at += rng.choice((0.0, 0.5, 2.0, 8.0, _end_time(fault) - at))
    hubs = rng.choice((1, 2))
    if rng.random() < 0.4:
        kind = rng.choice(("hub-kill", "hub-stop"))
        faults.append(
            Fault(
                round(begin + 1.5 * rng.random(), 2), kind, ("0",), round(1 + 3 * rng.random(), 2)
            )
        )
    last = max(_end_time(fault) for fault in faults)
    # Starvation must end, because a starved node is suspected continually and the views would never
    # agree.
    if starved:
        faults.append(Fault(0.0, "starve", (starved,), round(last, 2)))
    if any(fault.kind == "crash" for fault in faults) and rng.random() < 0.5:
        faults.append(Fault(round(last + 2.0, 2), "boot"))
    return Scenario(nodes, hubs, storm, tuple(sorted(faults, key=lambda fault: fault.at)))


Drawer = Callable[[random.Random, float], Fault]


def _how(rng: random.Random) -> str:
    return rng.choice(("power", "killed"))


def _count(rng: random.Random) -> str:
    return rng.choice(("1", "1", "2", "5%", "10%"))


_DRAWN: tuple[Drawer, ...] = (
    lambda c, at: Fault(at, "crash", (c.choice(("1", "3", "10%", "25%")), _how(c))),
    lambda c, at: Fault(at, "restart", (_count(c), _how(c)), round(0.5 + 4 * c.random(), 2)),
    lambda c, at: Fault(at, "rolling", (str(c.randint(2, 5)), "1.5"), 1.0),
    lambda c, at: Fault(at, "worker-kill", (_count(c),)),
    lambda c, at: Fault(at, "freeze", (_count(c),), round(1 + 4 * c.random(), 2)),
    lambda c, at: Fault(
        at, "wall", (_count(c), c.choice(("in", "out"))), round(2 + 10 * c.random(), 2)
    ),
    lambda c, at: Fault(at, "flip", ("1", c.choice(("in", "out")), "4"), 16.0),
    lambda c, at: Fault(at, "lossy", (_count(c), "80%"), 12.0),
    lambda c, at: Fault(at, "mute", (_count(c),), 8.0),
    lambda c, at: Fault(
        at, "part", (c.choice(("10%", "30%", "50%")),), round(2 + 12 * c.random(), 2)
    ),
    lambda c, at: Fault(at, "jump", (_count(c), c.choice(("3600", "-3600", "-5")))),
)
