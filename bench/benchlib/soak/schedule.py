"""Generates the soak test's faults.

The schedule is a pure function of the seed and of the selected kinds of faults.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

Moment = Literal["startup", "step", "recovery", "snapshot", "join", "end"]

SERVICES = ("membership", "shards", "checkpoint", "monitor")
_SIGNALS = ("kill", "stop", "term")
_NETWORK_FAULTS = ("partition", "loss")
WEIGHTS: dict[str, int] = {
    **{f"{action}:worker": 5 for action in _SIGNALS},
    **{
        f"{action}:{target}": 3
        for action in _SIGNALS
        for target in ("agent", "node", "reduction", "broker")
    },
    **{f"{action}:{target}": 2 for action in _SIGNALS for target in (*SERVICES, "store")},
    **{f"{action}:node": 5 for action in _NETWORK_FAULTS},
    **{
        f"{action}:{target}": 2
        for action in _NETWORK_FAULTS
        for target in ("reduction", "broker", "store")
    },
    **{f"{action}:{target}": 1 for action in _NETWORK_FAULTS for target in SERVICES},
    "kill:standby": 5,
    **{f"{action}:host": 5 for action in ("kill", "term", "power-off")},
    "full-disk:node": 4,
    "full-disk:broker": 2,
    "full-disk:checkpoint": 1,
    "garbage:node": 4,
    "garbage:reduction": 2,
    "garbage:monitor": 2,
    "corrupt:store": 3,
    "rolling-restart:control-plane": 2,
}
"""The relative frequency of each kind of fault. A kind is written as ACTION:TARGET."""
TARGETS = frozenset(kind.partition(":")[2] for kind in WEIGHTS)

_PEERS = {
    "node": ("all", "node", "broker", "reduction", "store"),
    "reduction": ("all", "node"),
    "broker": ("all", "broker", "node"),
    "store": ("all", "node"),
    **dict.fromkeys(SERVICES, ("all",)),
}
"""The groups of machines from which a network fault can separate each target."""
_CAUSE_RECOVERY = frozenset({"kill:worker", "kill:agent", "kill:node", "kill:host"})
"""The kinds of faults after which the job always recovers and a new worker joins."""
_SURVIVED_BY_RANKS = (
    "stop",
    *_NETWORK_FAULTS,
    "full-disk",
    "garbage",
    "kill:standby",
    "kill:store",
)
"""The faults that do not restart the ranks of a job with the default timeouts."""


@dataclass(frozen=True)
class Fault:
    """One fault of the schedule.

    Attributes:
        moment: The activity of the job that triggers the fault.
        delay: The seconds between the trigger and the fault.
        seconds: The time until the fault is healed.
        pick: A random number that selects one of several equal targets, and any other details.
        peers: For a network fault, the role of the machines at the other end, or `all`.
    """

    action: str
    target: str
    moment: Moment
    delay: float
    seconds: float
    pick: int
    peers: str = ""

    @property
    def kind(self) -> str:
        """The fault's key in `WEIGHTS`."""
        return f"{self.action}:{self.target}"


Burst = tuple[Fault, ...]
"""Faults that wait for their moments concurrently, and therefore overlap."""


def select_kinds(patterns: Collection[str], targets: Collection[str] = TARGETS) -> list[str]:
    """Return the kinds of faults that match the given actions, targets or kinds, by default all.

    Only kinds with one of the `targets` are considered.

    Raises:
        ValueError: If a pattern matches no kind.
    """
    names = {
        kind: {kind, *kind.split(":")} for kind in WEIGHTS if kind.partition(":")[2] in targets
    }
    if unknown := set(patterns).difference(*names.values()):
        raise ValueError(
            f"unknown faults: {', '.join(sorted(unknown))}; the kinds are {', '.join(names)}"
        )
    return [kind for kind in names if not patterns or names[kind].intersection(patterns)]


def edge_burst(seed: int, kinds: Sequence[str], moment: Literal["startup", "end"]) -> Burst:
    """Return the faults for the start or the end of a run of any length."""
    rng = random.Random(f"{seed}/{moment}")
    return tuple(_draw(rng, kinds, moment) for _ in range(4))


def bursts(seed: int, kinds: Sequence[str]) -> Iterator[Burst]:
    """Yield the faults between the start and the end of the run, indefinitely."""
    rng = random.Random(seed)
    causes = [kind for kind in kinds if kind in _CAUSE_RECOVERY]
    while True:
        # Without this bias, few bursts would have a recovery or a join that other faults can
        # interrupt.
        burst = [_draw(rng, causes if causes and rng.random() < 0.4 else kinds, "step")]
        for _ in range(rng.randint(2, 5)):
            moments: list[Moment] = ["step", "step", "snapshot"]
            if any(fault.kind in _CAUSE_RECOVERY for fault in burst):
                moments += ["recovery", "join"] * 3
            burst.append(_draw(rng, kinds, rng.choice(moments)))
        yield tuple(burst)


def unattended_bursts(seed: int) -> list[Burst]:
    """Return the bursts of an unattended run of any length, which they divide into 30 periods.

    A device breaks after half of the run. The ranks survive all faults of the 12 periods before
    that, so that their leaks can show. Otherwise, every second burst kills a process, and disturbs
    the recovery. Only an early burst kills an agent, so that the agents see most of the restarts.
    """
    rng = random.Random(seed)
    mild = select_kinds(_SURVIVED_BY_RANKS, ("worker", "standby", "agent", "node", "store"))

    def burst(period: int) -> Burst:
        if period == 15:
            return (Fault("break", "device", "step", 0.0, seconds=2.0, pick=rng.getrandbits(32)),)
        if period % 2 == 0 or 3 < period < 15:
            return (_draw(rng, mild, "step"),)
        cause = "kill:agent" if period == 1 else "kill:worker"
        return _draw(rng, [cause], "step"), _draw(rng, mild, "recovery")

    return [burst(period) for period in range(1, 30)]


def _draw(rng: random.Random, kinds: Sequence[str], moment: Moment) -> Fault:
    action, target = rng.choices(kinds, [WEIGHTS[kind] for kind in kinds])[0].split(":")
    longest_delay = {"startup": 4.0, "step": 3.0, "end": 0.6}.get(moment, 0.02)
    # Most faults last about as long as the failure detectors' timeouts. A few outlast a broker
    # election.
    longest = 12.0 if rng.random() < 0.1 else 4.0
    return Fault(
        action,
        target,
        moment,
        delay=round(rng.uniform(0.0, longest_delay), 3),
        seconds=round(rng.uniform(0.3, longest), 1),
        pick=rng.getrandbits(32),
        peers=rng.choice(_PEERS[target]) if action in _NETWORK_FAULTS else "",
    )
