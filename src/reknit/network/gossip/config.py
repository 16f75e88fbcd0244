"""The identity of the local node, and the parameters of the protocol."""

from __future__ import annotations

import msgspec

from reknit.config.hosts import Address

_LARGE_CLUSTER_NODES = 1000


class LocalNode(msgspec.Struct, frozen=True):
    """How other nodes identify and reach this one."""

    name: str
    epoch: int
    address: Address


class Preset(msgspec.Struct, frozen=True):
    """The parameters, which must be the same on all nodes. `n` is the number of nodes."""

    # Observers.
    rings: int = 5  # Rapid's K, the number of observers of each node.
    unreachable_reports: int = 4  # H, the high threshold.
    unstable_reports: int = 2  # L, the low threshold.
    ping_interval: float = 0.5
    silence_timeout: float = 1.5  # A subject that has not replied for this long is reported.
    isolation_fraction: float = 0.6  # With more unresponsive subjects, the observer is at fault.

    # Probes.
    probe_interval: float = 0.5  # Before scaling by the local health multiplier.
    probe_timeout: float = 0.2  # After this, the indirect probes start.
    indirect_probes: int = 3
    ack_grace: float = 2.0  # After a failed probe, a late reply still prevents a suspicion.
    max_health_multiplier: int = 8
    suspicion_multiplier: float = 4.0  # The minimum timeout, in log10(n) probe intervals.
    max_suspicion_multiplier: float = 6.0  # The maximum timeout, as a multiple of the minimum.

    # Dissemination.
    gossip_interval: float = 0.1
    fanout: int = 3  # The recipients in each gossip interval.
    retransmit_multiplier: int = 6  # The transmissions of an update, as a multiple of log10(n + 1).
    sync_interval: float = 1.0  # The minimum between anti-entropy exchanges.
    reconnect_interval: float = 5.0  # Between attempts to contact a dead member.
    tombstone_seconds: float = 60.0  # For which the update about an absent member is kept.

    def for_size(self, size: int) -> Preset:
        """Return the parameters for `size` nodes. A large cluster uses more observers."""
        if size <= _LARGE_CLUSTER_NODES or self.rings >= 10:
            return self
        return msgspec.structs.replace(self, rings=10, unreachable_reports=7, unstable_reports=3)


TRAIN = Preset()  # The default, which detects an unreachable host in 1 to 1.5 s.
