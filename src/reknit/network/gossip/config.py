"""The identity of the local node and the parameters of the gossip protocol.

Durations are in seconds.
"""

from __future__ import annotations

import dataclasses

from reknit.config.address import Address


@dataclasses.dataclass(frozen=True, slots=True)
class LocalNode:
    """The name, start time and address that identify the local node in the gossip protocol."""

    # The node's name, which is unique in the job.
    name: str
    # Start time of this process in milliseconds since 1970, which orders processes with the same
    # name.
    epoch: int
    # The advertised address at which other nodes reach this node.
    address: Address


@dataclasses.dataclass(frozen=True, slots=True)
class Preset:
    """Parameters of the gossip protocol, which must be the same on all nodes of a job."""

    # The name by which users select the preset.
    name: str = "train"
    # K, the number of observers of each node.
    rings: int = 5
    # H, the number of observer reports that make a node unreachable.
    unreachable_reports: int = 4
    # L, the number of observer reports that make a node unstable.
    unstable_reports: int = 2
    # Interval between an observer's pings of a subject.
    ping_interval: float = 0.5
    # Time without an acknowledgment after which a subject is reported.
    silence_timeout: float = 1.5
    # Fraction of unresponsive subjects above which the local node considers itself isolated.
    isolation_fraction: float = 0.6
    # SWIM's probe interval, before scaling by the local health multiplier.
    probe_interval: float = 0.5
    # Timeout of a direct probe, after which indirect probes are sent.
    probe_timeout: float = 0.2
    # Number of members that are asked to probe indirectly.
    indirect_probes: int = 3
    # Time after a failed probe during which a late acknowledgment still prevents a suspicion.
    ack_grace: float = 2.0
    # Minimum suspicion timeout, as a multiple of log10(n) probe intervals.
    suspicion_multiplier: float = 4.0
    # Maximum suspicion timeout, as a multiple of the minimum.
    max_suspicion_multiplier: float = 6.0
    # Interval between gossip rounds, which only carry membership updates.
    gossip_interval: float = 0.1
    # Number of recipients in each gossip round.
    fanout: int = 3
    # Number of transmissions of each update, as a multiple of log10(n + 1).
    retransmit_multiplier: int = 6
    # Minimum interval between anti-entropy syncs. Digests are compared on every probe.
    sync_interval: float = 1.0
    # Interval between attempts to contact a dead member.
    reconnect_interval: float = 5.0
    # How long the update about a dead member is retained.
    tombstone_seconds: float = 60.0
    # Maximum local health multiplier.
    max_health_multiplier: int = 8

    def for_size(self, size: int) -> Preset:
        """Return the gossip parameters adjusted for a cluster of `size` nodes.

        Above 1,000 nodes, each node is monitored by 10 others, of which 7 must report it as
        unreachable and 3 as unstable (Suresh et al., 2018).
        """
        if size <= LARGE_CLUSTER_NODES or self.rings >= 10:
            return self
        return dataclasses.replace(self, rings=10, unreachable_reports=7, unstable_reports=3)


LARGE_CLUSTER_NODES = 1000  # Number of nodes above which more observers are used.

TRAIN = Preset()  # The default, which detects an unreachable host in 1 to 1.5 s.
