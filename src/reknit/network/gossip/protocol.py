"""The gossip protocol of one node, without sockets, clocks or threads.

    gossip = Gossip(LocalNode("n0", epoch, ("10.0.0.1", 7000)), preset=TRAIN, seed=1, now=clock())
    gossip.join([("10.0.0.2", 7000)])
    gossip.on_packet(now, packet, source)  # For each received packet.
    gossip.on_timer(now)                   # At `gossip.due()` or later.
    gossip.take_packets()                  # After either call: the packets to send.
    gossip.take_events()                   # After either call: the events for the agent.

A late timer call does not count against other nodes. Invalid packets are ignored, because any
holder of the secret can send arbitrary content.
"""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Iterable
from typing import Any

from msgspec import Struct

from reknit.config.hosts import Address

from .config import LocalNode, Preset
from .dissemination import GossipEvent, Peers
from .members import MemberList, MemberUpdate
from .observers import Observer
from .packets import Ack, Message, Nack, Packet, Ping, PingReq, Sync

_INITIAL_SYNC_SECONDS = 10.0
_RTT_SMOOTHING = 0.2  # The weight of a new sample in the moving average.


class _Probe(Struct):
    target: MemberUpdate
    seq: int
    indirect_at: float  # Infinite once the indirect probes have been sent.
    ends_at: float
    penalty: int = 1  # For the local health, if the probe fails.


class _Relay(Struct):
    """A ping that this node has sent for a peer that could not reach the target directly."""

    requester: str
    address: Address
    seq: int
    until: float


class Gossip:
    """Runs two failure detectors on one view.

    `observer` tracks the replies of this node's subjects, and supplies `report`. SWIM's probes
    visit all members in turn, and their failures become suspicions, which change the view.

    Args:
        seed: The seed of the random number generator.
        members: The initial view, if it is known.
    """

    def __init__(
        self,
        me: LocalNode,
        *,
        preset: Preset,
        seed: int,
        now: float,
        members: Iterable[MemberUpdate] = (),
    ) -> None:
        rng = random.Random(seed)
        self.view = MemberList(members)
        self._preset = preset
        self._peers = Peers(me, self.view, preset, rng, now)
        self._sequence = itertools.count(1)  # Shared by rounds, probes and relays.

        self.observer = Observer(preset)
        self.rtt: dict[str, float] = {}  # The smoothed round-trip time to each subject.
        self.rounds = 0  # How often all subjects have been pinged.
        self._last_round = (0, now)  # Its sequence number and time.
        self._watched_version: int | None = None  # Of the view, when the subjects were selected.

        self._probe: _Probe | None = None
        self._unprobed: list[str] = []  # The rest of a pass through all members, in random order.
        self._late_probes: dict[int, _Probe] = {}  # Those in their grace period.
        self._relays: dict[int, _Relay] = {}

        self._started_at = now
        self._due = now
        self._next_round = now + rng.random() * preset.ping_interval
        self._next_probe = now + rng.random() * preset.probe_interval
        self._next_housekeeping = now + rng.random() * preset.reconnect_interval

    def report(self) -> dict[str, Any]:
        """Return the gossip fields of a `NodeHeartbeat`. Round-trip times are in milliseconds."""
        return {
            "silent": tuple(sorted(self.observer.silent)),
            "isolated": self.observer.isolated,
            "view": self.view.digest,
            "rtt": {name: round(1e3 * seconds, 3) for name, seconds in self.rtt.items()},
        }

    def due(self) -> float:
        """Return when `on_timer` should be called next. A packet can move this time earlier."""
        return self._due

    def take_packets(self) -> list[tuple[Address, Packet]]:
        """Return the packets that the caller must send, with their addresses."""
        packets, self._peers.packets = self._peers.packets, []
        return packets

    def take_events(self) -> list[GossipEvent]:
        """Return the events since the previous call."""
        events, self._peers.events = self._peers.events, []
        return events

    def join(self, addresses: Iterable[Address]) -> None:
        """Contact the nodes at these addresses, unless they are known."""
        for address in addresses:
            self._peers.add_seed(address)

    def leave(self, now: float) -> None:
        """Queue the packets that announce this node's departure, and ignore all later input."""
        self._peers.leave(now)

    # --- Packets ---

    def on_packet(self, now: float, packet: Packet, source: Address) -> None:
        """Apply the updates of a received packet, and handle its messages."""
        peers = self._peers
        me = peers.me
        if not me.present or packet.sender == me.name or packet.to not in {me.name, ""}:
            return
        known = self.view.get(packet.sender)
        if known is not None and packet.epoch < known.epoch:
            peers.send(packet.sender, address=source, first=known)  # It has been superseded.
            return

        if packet.updates:
            for update in packet.updates:
                peers.apply(update, now)
            # A confirmation can move a deadline into the past, which would look like a suspension.
            self._due = min(self._due, max(now, peers.due()))
        for message in packet.parts:
            self._on_message(packet.sender, source, message, now)

    def _on_message(self, sender: str, source: Address, message: Message, now: float) -> None:
        peers = self._peers
        match message:
            case Ping(view=0):
                peers.send(sender, Ack(message.seq), address=source)
            case Ping():
                peers.send(sender, Ack(message.seq, self.view.digest), address=source)
                peers.sync_if_different(sender, message.view, now)
            case Ack():
                self._on_ack(sender, message, now)
            case PingReq():
                seq = next(self._sequence)
                until = now + self._preset.probe_timeout
                self._relays[seq] = _Relay(sender, source, message.seq, until)
                self._due = min(self._due, until)
                peers.send(message.name, Ping(seq), address=(message.host, message.port))
            case Nack() if self._probe is not None and self._probe.seq == message.seq:
                self._probe.penalty -= 1
            case Sync():
                peers.on_sync(sender, source, message)

    def _on_ack(self, sender: str, ack: Ack, now: float) -> None:
        self.observer.acknowledged(sender, now)
        self._late_probes.pop(ack.seq, None)
        round_seq, sent_at = self._last_round
        if ack.seq == round_seq and sender in self.observer.subjects:
            average = self.rtt.get(sender, now - sent_at)
            self.rtt[sender] = average + _RTT_SMOOTHING * (now - sent_at - average)
        elif self._probe is not None and ack.seq == self._probe.seq:
            self._peers.health.adjust(-1)
            if ack.view and sender == self._probe.target.name:
                self._peers.sync_if_different(sender, ack.view, now)
            self._probe = None
        elif relay := self._relays.pop(ack.seq, None):
            self._peers.send(relay.requester, Ack(relay.seq), address=relay.address)

    # --- Timers ---

    def on_timer(self, now: float) -> None:
        """Send the pings that are due, and handle the timeouts."""
        peers = self._peers
        if not peers.me.present:
            self._due = math.inf
            return
        if now - self._due > self._preset.ping_interval:
            self._extend_timeouts(now - self._due)

        self._ping_subjects(now)
        if self._probe is not None:
            self._advance_probe(self._probe, now)
        if self._probe is None and now >= self._next_probe:
            self._start_probe(now)
        self._expire(now)
        if now >= self._next_housekeeping:
            self._next_housekeeping = now + self._preset.reconnect_interval
            peers.reconnect()
            self.view.forget(now - self._preset.tombstone_seconds)
            if now - self._started_at > _INITIAL_SYNC_SECONDS:
                peers.is_synced = True
        peers.gossip(now)
        if self.observer.check(now):
            peers.events.append(GossipEvent("report"))

        probe = self._probe
        self._due = min(
            self._next_round,
            self._next_probe if probe is None else min(probe.indirect_at, probe.ends_at),
            self._next_housekeeping,
            self.observer.next_timeout(now),
            peers.due(),
            *(late.ends_at for late in self._late_probes.values()),
            *(relay.until for relay in self._relays.values()),
        )

    def _extend_timeouts(self, seconds: float) -> None:
        """Delay failure detection, because this process was suspended and has missed replies."""
        # Relays keep their deadlines, because their requesters have kept running.
        self.observer.extend(seconds)
        self._peers.extend_suspicions(seconds)
        for probe in (self._probe, *self._late_probes.values()):
            if probe is not None:
                probe.indirect_at += seconds
                probe.ends_at += seconds

    def _ping_subjects(self, now: float) -> None:
        if self._watched_version != self.view.version:
            self._watched_version = self.view.version
            rings = self._preset.for_size(self.view.size).rings
            subjects = self.view.neighbors(self._peers.me.name, rings, step=1)
            self.observer.watch(subjects, now)
            self.rtt = {name: rtt for name, rtt in self.rtt.items() if name in subjects}
        if now < self._next_round:
            return
        self._next_round = max(self._next_round + self._preset.ping_interval, now)
        ping = Ping(next(self._sequence))
        self._last_round = ping.seq, now
        self.rounds += 1
        for name in self.observer.subjects:
            self._peers.send(name, ping)

    def _start_probe(self, now: float) -> None:
        preset = self._preset
        self._next_probe = now + preset.probe_interval
        if self.view.size == 1:
            return
        target = None
        while target is None or not target.present:
            if not self._unprobed:
                self._unprobed = self._peers.sample(self.view.size)
            target = self.view.get(self._unprobed.pop())

        seq = next(self._sequence)
        ends_at = now + preset.probe_interval * self._peers.health.multiplier
        self._probe = _Probe(target, seq, now + preset.probe_timeout, ends_at)
        self._peers.send(target.name, Ping(seq, self.view.digest))

    def _advance_probe(self, probe: _Probe, now: float) -> None:
        if now >= probe.ends_at:
            self._peers.health.adjust(probe.penalty)
            probe.ends_at = now + self._preset.ack_grace
            self._late_probes[probe.seq] = probe
            self._probe = None
        elif now >= probe.indirect_at:
            probe.indirect_at = math.inf
            target = probe.target
            helpers = self._peers.sample(self._preset.indirect_probes, target.name)
            # Each helper that does not even send a `Nack` is evidence that this node is at fault.
            probe.penalty = max(1, len(helpers))
            for name in helpers:
                self._peers.send(name, PingReq(probe.seq, target.name, *target.address))

    def _expire(self, now: float) -> None:
        for seq, relay in list(self._relays.items()):
            if now >= relay.until:
                del self._relays[seq]
                self._peers.send(relay.requester, Nack(relay.seq), address=relay.address)
        for seq, probe in list(self._late_probes.items()):
            if now >= probe.ends_at:
                del self._late_probes[seq]
                self._peers.suspect(probe.target, now)
        self._peers.expire_suspicions(now)
