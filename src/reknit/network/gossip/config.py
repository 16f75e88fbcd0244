"""The identity of the local node and the parameters of the gossip protocol.

Durations are in seconds.
"""

from __future__ import annotations

import dataclasses

from reknit.config.address import Address


@dataclasses.dataclass(frozen=True, slots=True)
class LocalNode:
    """The name, start time and address that identify the local node in the gossip protocol."""

    name: str  # The node's name, which is unique in the job.
    # Start time of this process in milliseconds since 1970, which orders processes with the same
    # name.
    epoch: int
    address: Address  # The advertised address at which other nodes reach this node.


@dataclasses.dataclass(frozen=True, slots=True)
class Preset:
    """Parameters of the gossip protocol, which must be the same on all nodes of a job."""

    name: str = "train"  # The name by which users select the preset.
    rings: int = 5  # K, the number of observers of each node.
    high: int = 4  # H, the number of observer reports that make a node unreachable.
    low: int = 2  # L, the number of observer reports that make a node unstable.
    interval: float = 0.5  # Interval between an observer's pings of a subject.
    silence: float = 1.5  # Time without an acknowledgment after which a subject is reported.
    # Fraction of unresponsive subjects above which the local node considers itself isolated.
    isolated: float = 0.6
    probe: float = 0.5  # SWIM's probe interval, before scaling by the local health multiplier.
    timeout: float = 0.2  # Timeout of a direct probe, after which indirect probes are sent.
    indirect_probes: int = 3  # Number of members that are asked to probe indirectly.
    # Time after a failed probe during which a late acknowledgment still prevents a suspicion.
    ack_grace: float = 2.0
    suspicion: float = 4.0  # Minimum suspicion timeout, as a multiple of log10(n) probe intervals.
    suspicion_max: float = 6.0  # Maximum suspicion timeout, as a multiple of the minimum.
    # Interval between gossip rounds, which only carry membership updates.
    gossip_interval: float = 0.1
    fanout: int = 3  # Number of recipients in each gossip round.
    retransmit: int = 6  # Number of transmissions of each update, as a multiple of log10(n + 1).
    # Minimum interval between anti-entropy syncs. Digests are compared on every probe.
    sync: float = 1.0
    reconnect: float = 5.0  # Interval between attempts to contact a dead member.
    tombstone: float = 60.0  # How long the update about a dead member is retained.
    health: int = 8  # Maximum local health multiplier.

    def for_size(self, size: int) -> Preset:
        """Return the gossip parameters adjusted for a cluster of `size` nodes.

        Above 1,000 nodes, each node is monitored by 10 others, of which 7 must report it as
        unreachable and 3 as unstable (Suresh et al., 2018).
        """
        if size <= LARGE or self.rings >= 10:
            return self
        return dataclasses.replace(self, rings=10, high=7, low=3)


LARGE = 1000  # Number of nodes above which more observers are used.

TRAIN = Preset()  # The default, which detects an unreachable host in 1 to 1.5 s.
