"""The identity of the local node and the parameters of the protocol. Durations are in seconds."""

from __future__ import annotations

import dataclasses

from reknit.config.address import Address


@dataclasses.dataclass(frozen=True, slots=True)
class Self:
    """Who this node is."""

    name: str  # of the node, unique in the job
    epoch: int  # start of this process, milliseconds since 1970: a later process of this name has a greater one
    address: Address  # where it listens, as others reach it


@dataclasses.dataclass(frozen=True, slots=True)
class Preset:
    """Settings of the gossip core; all nodes of a job use the same."""

    name: str = "train"  # as a user chooses it
    rings: int = 5  # K, observers of each node
    high: int = 4  # H, so many of K observers: out of reach
    low: int = 2  # L, so many: unstable
    interval: float = 0.5  # between two pings of a subject
    silence: float = 1.5  # without any acknowledgement until a subject is silent
    sick: float = 0.6  # share of silent subjects above which the fault is our own
    probe: float = 0.5  # between two probes of SWIM, stretched by the own health
    timeout: float = 0.2  # of a direct probe until others are asked
    helpers: int = 3  # how many are asked
    # after a probe without an answer until the member is suspected: a late answer counts, slow is not dead.
    patience: float = 2.0
    suspicion: float = 4.0  # least time to refute, as a multiple of log10(n) probe intervals
    suspicion_most: float = 6.0  # the same at most, as a multiple of the least
    spread_every: float = 0.1  # between two rounds that only carry rumours
    fanout: int = 3  # to how many each such round goes
    retransmit: int = 6  # times a rumour is sent, as a multiple of log10(n + 1)
    sync: float = 1.0  # least time between two exchanges of what differs; digests are compared at every probe
    reconnect: float = 5.0  # between two knocks at a member that is held for dead
    tombstone: float = 60.0  # how long the dead are remembered as such
    health: int = 8  # steps of the own health score

    def for_size(self, size: int) -> Preset:
        """Return the preset for so many nodes: K/H/L of 10/7/3 above a thousand (Suresh et al. 2018)."""
        if size <= LARGE or self.rings >= 10:
            return self
        return dataclasses.replace(self, rings=10, high=7, low=3)


LARGE = 1000  # nodes above which more observers are used

TRAIN = Preset()  # the default: a silent host is out of reach after 1 to 1.5 s
FAST = Preset(name="fast", interval=0.25, silence=0.8, probe=0.25, timeout=0.1)
"""Twice the packets, 0.55 to 0.8 s: for networks that lose nothing."""
PRESETS: dict[str, Preset] = {p.name: p for p in (TRAIN, FAST)}
