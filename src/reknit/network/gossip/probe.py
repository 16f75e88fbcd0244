"""SWIM's failure detector, which pings the members in turn and falls back to indirect probes.

Each round probes every member once, in a random order. The order uses a stride that is coprime to
the number of members, which yields a permutation without storing one. A failed member is thus
probed within two rounds.
"""

from __future__ import annotations

import dataclasses
import math
import random
from collections.abc import Iterator

from .lifeguard import LocalHealth
from .members import MemberList, MemberUpdate
from .messages import Ack, Ping, PingReq
from .outbox import PacketOutbox


@dataclasses.dataclass(slots=True)
class Probe:
    """A liveness check of another node that is waiting for a reply to its pings."""

    target: MemberUpdate  # The target's state when the probe started.
    seq: int  # Sequence number of the probe's pings.
    indirect_at: float  # When the indirect probes are due; infinite once they have been sent.
    ends_at: float  # When the probe fails.
    indirect_probes: int = 0  # Number of indirect probes sent.
    nacks: int = 0  # Number of negative acknowledgments received.
    answered: bool = False  # Whether an acknowledgment has arrived.


class ProbeOrder:
    """Selects the next node to ping for failure detection, in a randomized round-robin order."""

    def __init__(self, me: str, rng: random.Random) -> None:
        self._me = me
        self._rng = rng
        self._size = 0
        self._remaining = 0
        self._index = 0
        self._stride = 1

    def next(self, view: MemberList) -> str | None:
        """Return the next node to ping, or ``None`` if there are no other live nodes."""
        # The rest of this round and one complete round visit every entry.
        for _ in range(view.entry_count() + self._remaining + 1):
            if self._remaining == 0 or self._size > view.entry_count():
                self._start_round(view.entry_count())
            if self._size == 0:
                return None
            self._remaining -= 1
            self._index = (self._index + self._stride) % self._size
            name = view.at(self._index)
            if name != self._me and view.present(name):
                return name
        return None

    def _start_round(self, size: int) -> None:
        self._size = size
        self._remaining = size
        if size == 0:
            return
        self._index = self._rng.randrange(size)
        self._stride = self._rng.randrange(1, size) if size > 1 else 1
        while math.gcd(self._stride, size) != 1:
            self._stride = self._stride % size + 1


class Prober:
    """Checks whether nodes are alive by pinging them, first directly and then through peers.

    At most one probe is in progress. It starts with a direct ping, asks peers to relay pings at
    `indirect_at`, and moves to `_failed` at `ends_at`. A reply within `Preset.ack_grace` still
    clears it. Otherwise, `unanswered` yields the target for the caller to suspect.
    """

    def __init__(
        self,
        outbox: PacketOutbox,
        health: LocalHealth,
        sequence: Iterator[int],
        first_probe_at: float,
    ) -> None:
        self._outbox = outbox
        self._view = outbox.view
        self._preset = outbox.preset
        self._health = health
        self._sequence = sequence
        self._order = ProbeOrder(outbox.me.name, outbox.rng)
        self._probe: Probe | None = None
        # Target and grace deadline of each failed probe, by sequence number.
        self._failed: dict[int, tuple[MemberUpdate, float]] = {}
        self._next_probe_at = first_probe_at

    def step(self, now: float) -> None:
        """Handle the timeouts of the current probe, and start the next probe if it is due."""
        if self._probe is not None:
            self._advance(self._probe, now)
        if self._probe is None and now >= self._next_probe_at:
            self._start_probe(now)

    def _advance(self, probe: Probe, now: float) -> None:
        if probe.answered:
            self._probe = None
        elif now >= probe.ends_at:
            self._probe = None
            # Each relay that did not reply is evidence that the local node is at fault.
            penalty = probe.indirect_probes - probe.nacks if probe.indirect_probes else 1
            self._health.degrade(penalty)
            self._failed[probe.seq] = (probe.target, now + self._preset.ack_grace)
        elif now >= probe.indirect_at and not probe.indirect_probes:
            self._probe_indirectly(probe)

    def _start_probe(self, now: float) -> None:
        self._next_probe_at = max(self._next_probe_at + self._preset.probe_interval, now)
        name = self._order.next(self._view)
        if name is None:
            return
        target = self._view.get(name)
        assert target is not None

        seq = next(self._sequence)
        ends_at = now + self._health.scaled(self._preset.probe_interval)
        self._probe = Probe(
            target, seq, indirect_at=now + self._preset.probe_timeout, ends_at=ends_at
        )
        self._outbox.send_to_member(name, (Ping(seq, self._view.digest),))
        self._next_probe_at = max(self._next_probe_at, now + self._preset.probe_interval)

    def acknowledged(self, ack: Ack) -> Probe | None:
        """Handle a reply to a ping.

        Return the liveness check in progress if this is its first reply, else ``None``.
        """
        self._failed.pop(ack.seq, None)
        probe = self._probe
        if probe is None or ack.seq != probe.seq or probe.answered:
            return None
        probe.answered = True
        self._health.improve()
        return probe

    def nack(self, seq: int) -> None:
        """Record that a node that was asked to relay a ping got no reply from the target."""
        if self._probe is not None and self._probe.seq == seq:
            self._probe.nacks += 1

    def unanswered(self, now: float) -> Iterator[MemberUpdate]:
        """Yield each node that did not reply to a ping within the grace period.

        Each failure is yielded only once.
        """
        expired = [seq for seq, (_, until) in self._failed.items() if now >= until]
        for seq in expired:
            target, _ = self._failed.pop(seq)
            yield target

    def extend(self, seconds: float) -> None:
        """Extend all ping timeouts by `seconds`, because the local process was suspended."""
        self._failed = {
            seq: (target, until + seconds) for seq, (target, until) in self._failed.items()
        }
        if self._probe is not None:
            self._probe.indirect_at += seconds
            self._probe.ends_at += seconds

    def due(self) -> list[float]:
        """Return the times at which the next ping is due and at which pending pings time out."""
        probe = self._probe
        if probe is None or probe.answered:
            times = [self._next_probe_at]
        else:
            times = [probe.ends_at, probe.indirect_at]
        times += [until for _, until in self._failed.values()]
        return times

    def _probe_indirectly(self, probe: Probe) -> None:
        request = PingReq(probe.seq, probe.target.name, probe.target.host, probe.target.port)
        helpers = self._outbox.random_members(self._preset.indirect_probes, probe.target.name)
        probe.indirect_probes = len(helpers)
        probe.indirect_at = math.inf
        for name in helpers:
            self._outbox.send_to_member(name, (request,))
