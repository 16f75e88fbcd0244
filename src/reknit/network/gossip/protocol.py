"""The complete gossip protocol of one node, without sockets, clocks or threads.

    gossip = Gossip(LocalNode("n0", epoch, ("10.0.0.1", 7000)), preset=TRAIN, seed=1, now=clock())
    gossip.join([("10.0.0.2", 7000)])
    gossip.on_packet(now, packet, source)  # For each received packet.
    gossip.on_timer(now)                   # At `gossip.due()` or later.
    gossip.take_packets()                  # After either call: the packets to send.
    gossip.take_events()                   # After either call: the events for the agent.

All times are seconds on the caller's monotonic clock. A late timer call is detected and does not
count against other nodes. Invalid packets are ignored, because any holder of the secret can send
arbitrary content.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import random
from collections.abc import Iterable
from typing import Any, Final

from reknit.config.address import Address

from .anti_entropy import AntiEntropy
from .config import LocalNode, Preset
from .dissemination import GossipEvent, UpdateHandler
from .lifeguard import LocalHealth
from .members import MemberList, Roster
from .messages import Ack, Nack, Packet, Ping, PingReq
from .observers import Observer
from .outbox import PacketOutbox
from .probe import Prober

_HOUSEKEEPING_INTERVAL: Final = 1.0
_QUIET_SECONDS: Final = 5.0  # The member list is compacted after this long without a change.
_INITIAL_SYNC_SECONDS = 2 * _QUIET_SECONDS
# A leaving node cannot retransmit its update, so it sends it to more members.
_LEAVE_FANOUT_FACTOR = 4
_RTT_SMOOTHING: Final = 0.2  # The weight of a new sample in the moving average.


@dataclasses.dataclass(slots=True)
class _Relay:
    """A ping that this node sent for a peer that could not reach the target directly."""

    requester: str
    address: Address
    seq: int
    until: float


class Gossip:
    """The gossip protocol state of one node.

    Two failure detectors share the member list. `observer` tracks this node's successors on the
    hash rings, its *subjects*, and supplies `report`. `_prober` pings all members in turn, and its
    failures become suspicions. `_handler` applies and spreads membership updates, and
    `_anti_entropy` repairs the list if updates were lost.

    The class is not thread-safe. After `leave`, it ignores packets and timer calls.

    Args:
        seed: The seed of the random number generator.
        seeds: The addresses of the nodes to contact first. See `join`.
        roster: The initial members, if they are known.
    """

    def __init__(
        self,
        me: LocalNode,
        *,
        preset: Preset,
        seed: int,
        now: float,
        seeds: Iterable[Address] = (),
        roster: Roster | None = None,
    ) -> None:
        # Number of times that all subjects have been pinged.
        self.rounds = 0
        self._base_preset = preset
        # The base preset, adjusted for the current size of the cluster.
        self._preset = preset
        self._rng = random.Random(seed)
        # The local member list.
        self.view = MemberList(roster)
        self.observer = Observer(preset)
        self._health = LocalHealth(preset.max_health_multiplier)
        # Pending pings on behalf of peers, by the sequence number that this node gave them.
        self._relays: dict[int, _Relay] = {}
        # Smoothed round-trip time to each subject, in seconds.
        self.rtt: dict[str, float] = {}
        self._sequence = itertools.count(1)
        # Sequence number and time of the latest ping round.
        self._last_round: tuple[int, float] = (0, now)
        # The `view.version` for which the subjects were last selected.
        self._watched_version: int | None = None
        self._events: list[GossipEvent] = []
        self._has_left = False

        self._next_round = now + self._rng.random() * preset.ping_interval
        first_probe = now + self._rng.random() * preset.probe_interval
        self._next_reconnect = now + self._rng.random() * preset.reconnect_interval
        self._next_housekeeping = now + self._rng.random() * _HOUSEKEEPING_INTERVAL
        self._started_at = now
        self._due = now

        self._outbox = PacketOutbox(me, self.view, preset, self._rng)
        self._handler = UpdateHandler(
            self._outbox,
            now,
            is_synced=roster is not None,
            on_event=self._emit,
            schedule=self._schedule,
            degrade=self._health.degrade,
        )
        self._prober = Prober(self._outbox, self._health, self._sequence, first_probe)
        self._anti_entropy = AntiEntropy(self._outbox, self._handler)
        self._anti_entropy.join(seeds)

    def report(self) -> dict[str, Any]:
        """Return the gossip fields of a `NodeHeartbeat`. Round-trip times are in milliseconds."""
        observer = self.observer
        rtt = {name: round(1e3 * elapsed, 3) for name, elapsed in self.rtt.items()}
        return {
            "silent": tuple(sorted(observer.silent)),
            "isolated": observer.isolated,
            "view": self.view.digest,
            "rtt": rtt,
        }

    def due(self) -> float:
        """Return the time at which `on_timer` should be called next."""
        return self._due

    # Input and output

    def take_packets(self) -> list[tuple[Address, Packet]]:
        """Return the packets that the caller must send, with their addresses."""
        return self._outbox.take()

    def take_events(self) -> list[GossipEvent]:
        """Return the events, such as joins and failures, since the previous call."""
        events = self._events
        self._events = []
        return events

    def join(self, addresses: Iterable[Address]) -> None:
        """Join the cluster by contacting the nodes at these addresses, unless they are known."""
        self._anti_entropy.join(addresses)

    def leave(self, now: float) -> None:
        """Announce that this node is leaving.

        The caller should send the packets from `take_packets` and then stop.
        """
        self._handler.leave(now)
        self._has_left = True
        for name in self._outbox.random_members(_LEAVE_FANOUT_FACTOR * self._preset.fanout):
            self._outbox.send_to_member(name, (), self._handler.own_update)

    def on_packet(self, now: float, packet: Packet, source: Address) -> None:
        """Apply the membership updates of a received packet, and handle its messages."""
        me = self._outbox.me.name
        if self._has_left or packet.sender == me or packet.to not in (me, ""):
            return
        sender = self.view.get(packet.sender)
        if sender is not None and packet.epoch < sender.epoch:
            # Notify the sender that it has been superseded.
            self._outbox.send_to_address(source, packet.sender, (), sender)
            return

        for update in packet.updates:
            self._handler.apply(update, now)
        for message in packet.parts:
            if isinstance(message, Ping):
                self._handle_ping(packet.sender, source, message, now)
            elif isinstance(message, Ack):
                self._handle_ack(packet.sender, message, now)
            elif isinstance(message, PingReq):
                self._relay_ping(packet.sender, source, message, now)
            elif isinstance(message, Nack):
                self._prober.nack(message.seq)
            else:
                self._anti_entropy.handle_sync(packet.sender, source, message)

    def on_timer(self, now: float) -> None:
        """Run the periodic work that is due, such as sending pings and checking timeouts.

        Also call this right after `on_packet` if `due()` has moved earlier.
        """
        if self._has_left:
            self._due = math.inf
            return

        lag = now - self._due
        if lag > self._preset.ping_interval:
            self._extend_timeouts(lag)
        if self._watched_version != self.view.version:
            self._update_subjects(now)
        if now >= self._next_round:
            self._ping_subjects(now)

        self._prober.step(now)
        self._time_out(now)
        self._housekeeping(now)
        self._handler.gossip_round(now)
        if self.observer.check(now):
            self._events.append(GossipEvent("report"))
        self._due = self._next_deadline(now)

    def _time_out(self, now: float) -> None:
        """Handle expired relayed pings, probes and suspicions."""
        expired = [seq for seq, relay in self._relays.items() if now >= relay.until]
        for seq in expired:
            relay = self._relays.pop(seq)
            self._outbox.answer(relay.requester, relay.address, Nack(relay.seq))
        for target in self._prober.unanswered(now):
            self._handler.suspect_member(target, now)
        self._handler.time_out(now)

    def _housekeeping(self, now: float) -> None:
        """When due, contact a lost node, clean up the member list, and end the initial sync."""
        if now >= self._next_reconnect:
            self._next_reconnect = now + self._preset.reconnect_interval
            self._anti_entropy.reconnect()
        if now >= self._next_housekeeping:
            self._next_housekeeping = now + _HOUSEKEEPING_INTERVAL
            self.view.forget(now - self._preset.tombstone_seconds)
            self.view.compact(now, _QUIET_SECONDS)
            if now - self._started_at > _INITIAL_SYNC_SECONDS:
                self._handler.mark_synced()

    # Rings

    def _update_subjects(self, now: float) -> None:
        self._watched_version = self.view.version
        # Only the number of rings and the thresholds change. The helper objects read neither, so
        # they keep the base preset.
        self._preset = self._base_preset.for_size(self.view.size)
        self.observer.watch(self.view.successors(self._outbox.me.name, self._preset.rings), now)
        subjects = set(self.observer.subjects)
        self.rtt = {name: rtt for name, rtt in self.rtt.items() if name in subjects}

    def _ping_subjects(self, now: float) -> None:
        self._next_round = max(self._next_round + self._preset.ping_interval, now)
        seq = next(self._sequence)
        self._last_round = seq, now
        self.rounds += 1
        ping = (Ping(seq),)
        for name in self.observer.subjects:
            self._outbox.send_to_member(name, ping)

    def _handle_ping(self, name: str, source: Address, ping: Ping, now: float) -> None:
        """Acknowledge a ping, and compare the member lists if it carries a digest."""
        if ping.view:
            self._outbox.answer(name, source, Ack(ping.seq, self.view.digest))
            self._anti_entropy.sync_if_different(name, ping.view, now)
        else:
            self._outbox.answer(name, source, Ack(ping.seq))

    def _record_rtt(self, name: str, seconds: float) -> None:
        if name in self.rtt:
            self.rtt[name] += _RTT_SMOOTHING * (seconds - self.rtt[name])
        elif name in self.observer.subjects:
            self.rtt[name] = seconds

    def _handle_ack(self, name: str, ack: Ack, now: float) -> None:
        """Match a reply to a ping round, a probe or a relayed ping, which share one sequence."""
        self.observer.acknowledged(name, now)
        seq, sent_at = self._last_round
        if ack.seq == seq:
            self._record_rtt(name, now - sent_at)

        probe = self._prober.acknowledged(ack)
        if probe is not None and ack.view and name == probe.target.name:
            self._anti_entropy.sync_if_different(name, ack.view, now)
        relay = self._relays.pop(ack.seq, None)
        if relay is not None:
            self._outbox.answer(relay.requester, relay.address, Ack(relay.seq))

    def _relay_ping(self, requester: str, source: Address, request: PingReq, now: float) -> None:
        """Ping a node on behalf of another node that could not reach it directly."""
        seq = next(self._sequence)
        self._relays[seq] = _Relay(requester, source, request.seq, now + self._preset.probe_timeout)
        self._schedule(now + self._preset.probe_timeout)
        self._outbox.send_to_address(
            (request.host, request.port),
            request.name,
            (Ping(seq),),
            self._outbox.failure_update_for(request.name),
        )

    def _emit(self, event: GossipEvent) -> None:
        self._events.append(event)

    # Time

    def _extend_timeouts(self, seconds: float) -> None:
        """Delay failure detection, because this process was suspended and has missed replies.

        Relayed pings keep their deadlines, because their requesters have kept running.
        """
        self.observer.extend(seconds)
        self._handler.extend(seconds)
        self._prober.extend(seconds)

    def _schedule(self, at: float) -> None:
        self._due = min(self._due, at)

    def _next_deadline(self, now: float) -> float:
        times = [
            self._next_round,
            self._next_reconnect,
            self._next_housekeeping,
            self.observer.next_timeout(now),
        ]
        times += self._prober.due()
        times += self._handler.due()
        times += [relay.until for relay in self._relays.values()]
        return min(times)
