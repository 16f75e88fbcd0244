"""Keeps the views of all nodes equal, and declares suspects dead.

A new update is applied, piggybacked on all packets, and sent to random members. In case it is still
lost, two nodes whose digests differ exchange the differing buckets, which is called anti-entropy.

For example, if node B misses a probe, node A spreads "B is a suspect, incarnation 0". B refutes
this with "B is alive, incarnation 1".
"""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Iterable, Iterator
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from reknit.config.hosts import Address

from .config import LocalNode, Preset
from .members import (
    BroadcastQueue,
    LocalHealth,
    MemberList,
    MemberState,
    MemberUpdate,
    Suspicion,
    with_state,
)
from .packets import MAX_PACKET, Message, Packet, Sync

_MAX_BATCHES = 64  # The packets in reply to one `Sync`, which a socket buffer must hold.
_LEAVE_FANOUT_FACTOR = 4  # A leaving node cannot retransmit, so it needs more recipients.


class GossipEvent(Struct, frozen=True):
    """A notification for the node's agent.

    `report` means that the local reachability report has changed, and should be published
    immediately. `superseded` means that a newer process uses this node's name.
    """

    what: Literal["report", "superseded"]
    name: str = ""
    detail: str = ""


class Peers:
    """Owns a node's view, and builds all of its packets, because each of them carries updates."""

    def __init__(
        self, me: LocalNode, view: MemberList, preset: Preset, rng: random.Random, now: float
    ) -> None:
        self.me = MemberUpdate(me.name, me.epoch, 0, MemberState.ALIVE, *me.address, me.name)
        self.health = LocalHealth(preset.max_health_multiplier)
        # What a node receives in its initial sync is new only to itself, and is not forwarded.
        self.is_synced = view.size > 0
        self.packets: list[tuple[Address, Packet]] = []
        self.events: list[GossipEvent] = []

        self._view = view
        self._preset = preset
        self._rng = rng
        self._broadcasts = BroadcastQueue(preset.retransmit_multiplier)
        self._suspicions: dict[str, Suspicion] = {}
        self._seeds: list[Address] = []
        self._next_gossip = now
        self._updated_at = now
        self._synced_at = -math.inf
        self._announce(self.me, now)

    # --- Sending ---

    def send(
        self,
        name: str,
        *messages: Message,
        address: Address | None = None,
        first: MemberUpdate | None = None,
    ) -> None:
        """Queue a packet, and fill its free space with the update `first` and with queued ones."""
        if (member := self._view.get(name)) is not None:
            address = address or member.address
            if first is None and member.state != MemberState.ALIVE:
                first = member  # The recipient can refute it.
        if address is None:
            return
        packet = Packet(self.me.name, self.me.epoch, name, messages)
        if first is not None or self._broadcasts:
            updates = self._broadcasts.take(MAX_PACKET - packet.size, self._view.size, first)
            packet = replace(packet, updates=updates)
        self.packets.append((address, packet))

    def sample(self, number: int, *exclude: str) -> list[str]:
        """Return up to `number` random present members, other than this node and `exclude`."""
        excluded = {self.me.name, *exclude}
        drawn = self._rng.sample(self._view.names, min(number + len(excluded), self._view.size))
        return [name for name in drawn if name not in excluded][:number]

    def leave(self, now: float) -> None:
        """Announce that this node has left."""
        self.me = with_state(self.me, MemberState.LEFT, self.me.name)
        self._view.put(self.me, now)
        for name in self.sample(_LEAVE_FANOUT_FACTOR * self._preset.fanout):
            self.send(name, first=self.me)

    # --- Updates ---

    def apply(self, update: MemberUpdate, now: float) -> None:
        """Apply an update, and spread it if it is new."""
        name = update.name
        if name == self.me.name:
            self._on_own_update(update, now)
            return

        before = self._view.get(name)
        if name in self._suspicions and before and update.precedence == before.precedence:
            # The suspicion is already known, but a further node may be confirming it.
            if self._suspicions[name].confirm(update.by):
                self._broadcast(update, now)
            return

        if update.present:
            self._retire_previous_owner(update, now)
        if not self._view.put(update, now):
            return
        self._suspicions.pop(name, None)
        if update.state == MemberState.SUSPECT:
            self._suspicions[name] = Suspicion(self._preset, self._view.size, update.by, now)
        self._broadcast(update, now)

    def suspect(self, target: MemberUpdate, now: float) -> None:
        """Suspect a node that has missed a probe, unless it has since restarted or died."""
        member = self._view.get(target.name)
        if member is not None and member.present and member.epoch == target.epoch:
            self.apply(with_state(member, MemberState.SUSPECT, self.me.name), now)

    def _retire_previous_owner(self, update: MemberUpdate, now: float) -> None:
        """Declare a node dead if a newer process listens at its address."""
        owner = self._view.at_address(update.address)
        if owner is None or owner.name in {update.name, self.me.name}:
            return
        if owner.epoch < update.epoch:
            self.apply(with_state(owner, MemberState.DEAD, self.me.name), now)

    def _on_own_update(self, update: MemberUpdate, now: float) -> None:
        me = self.me
        if update.epoch > me.epoch and update.address == me.address:
            # Only one process can listen at an address, so that epoch belongs to a predecessor.
            self._announce(replace(me, epoch=update.epoch + 1, incarnation=0), now)
        elif update.epoch > me.epoch:
            self.events.append(GossipEvent("superseded", me.name, f"{update.host}:{update.port}"))
        elif update.epoch < me.epoch:
            self._broadcast(me, now)
        elif update.precedence > me.precedence:
            self.health.adjust(1)  # Having to refute a suspicion suggests that this node is slow.
            self._announce(replace(me, incarnation=update.incarnation + 1), now)

    def _announce(self, me: MemberUpdate, now: float) -> None:
        self.me = me
        if self._view.put(me, now):
            self._broadcast(me, now)

    def _broadcast(self, update: MemberUpdate, now: float) -> None:
        self._updated_at = now
        if self.is_synced or update.name == self.me.name:
            if not self._broadcasts:
                self._next_gossip = max(self._next_gossip, now)
            self._broadcasts.enqueue(update)

    # --- Timers ---

    def due(self) -> float:
        """Return when `expire_suspicions` or `gossip` next has work."""
        times = [suspicion.deadline for suspicion in self._suspicions.values()]
        if self._broadcasts:
            times.append(self._next_gossip)
        return min(times, default=math.inf)

    def expire_suspicions(self, now: float) -> None:
        """Declare the suspects dead that have not refuted in time."""
        for name, suspicion in list(self._suspicions.items()):
            if now >= suspicion.deadline and (member := self._view.get(name)):
                self.apply(with_state(member, MemberState.DEAD, self.me.name), now)

    def extend_suspicions(self, seconds: float) -> None:
        """Give the suspects more time, because this process was suspended."""
        for suspicion in self._suspicions.values():
            suspicion.since += seconds

    def gossip(self, now: float) -> None:
        """Send the queued updates to a few random members, if that is due."""
        if self._broadcasts and now >= self._next_gossip:
            self._next_gossip = now + self._preset.gossip_interval
            for name in self.sample(self._preset.fanout):
                self.send(name)

    # --- Anti-entropy ---

    def add_seed(self, address: Address) -> None:
        """Contact the node at an address, now and whenever no present member has that address."""
        if address != self.me.address and address not in self._seeds:
            self._seeds.append(address)
            if self._view.at_address(address) is None:
                self._start_sync(address=address)

    def reconnect(self) -> None:
        """Contact a random dead node or unreached seed, so that partitions can merge again."""
        targets = self._view.lost()
        targets += [seed for seed in self._seeds if self._view.at_address(seed) is None]
        if targets:
            self._start_sync(address=self._rng.choice(targets))

    def sync_if_different(self, name: str, digest: int, now: float) -> None:
        """Start a sync with a peer, unless a recent update may explain a different digest."""
        interval = self._preset.sync_interval
        may_be_spreading = self.is_synced and now - self._updated_at < interval
        if digest == self._view.digest:
            self.is_synced = True
        elif now - self._synced_at >= interval and not may_be_spreading:
            self._synced_at = now
            self._start_sync(name)

    def _start_sync(self, name: str = "", address: Address | None = None) -> None:
        self.send(name, Sync(self._view.bucket_digests()), address=address, first=self.me)

    def on_sync(self, name: str, source: Address, sync: Sync) -> None:
        """Send a peer the buckets that differ, and the local digests so that it does the same."""
        if not sync.answer:
            self.send(name, Sync(self._view.bucket_digests(), answer=True), address=source)
        updates = self._view.differences(sync.sums)
        if not updates:
            return
        start = self._rng.randrange(len(updates))  # One reply may not hold all of them.
        empty = Packet(self.me.name, self.me.epoch, name)
        batches = _batches(updates[start:] + updates[:start], MAX_PACKET - empty.size)
        for batch in itertools.islice(batches, _MAX_BATCHES):
            self.packets.append((source, replace(empty, updates=tuple(batch))))


def _batches(updates: Iterable[MemberUpdate], budget: int) -> Iterator[list[MemberUpdate]]:
    batch: list[MemberUpdate] = []
    size = 0
    for update in updates:
        if size + update.size > budget:
            yield batch
            batch = []
            size = 0
        batch.append(update)
        size += update.size
    yield batch
