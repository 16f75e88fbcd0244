"""Builds outgoing packets, piggybacks membership updates on them, and selects random recipients."""

from __future__ import annotations

import random
from typing import Final

from reknit.config.address import Address

from .broadcast_queue import BroadcastQueue
from .config import LocalNode, Preset
from .members import MemberList, MemberUpdate, State
from .messages import Message, Packet, header_size, size_of

MAX_PACKET: Final = 1400 - 64  # Maximum packet size in bytes, excluding authentication.


class Outbox:
    """Builds and queues the outgoing gossip packets of the local node.

    It also holds the node's identity, member list, parameters and RNG, which the other gossip
    components share.
    """

    def __init__(self, me: LocalNode, view: MemberList, preset: Preset, rng: random.Random) -> None:
        self.me = me  # Replaced with a higher epoch if the clock turns out to have been set back.
        self.view = view
        self.preset = preset
        self.rng = rng
        self.broadcasts = BroadcastQueue(preset.retransmit)
        self._packets: list[tuple[Address, Packet]] = []

    def random_members(self, number: int, *exclude: str) -> list[str]:
        """Return up to `number` distinct random live nodes, excluding the local node and the given names."""
        size, excluded = self.view.count(), {self.me.name, *exclude}
        if size <= 2 * number + len(excluded):
            candidates = [name for name in self.view.names() if name not in excluded]
            return self.rng.sample(candidates, min(number, len(candidates)))
        found: dict[str, None] = {}
        for _ in range(8 * number):
            name = self.view.at(self.rng.randrange(size))
            if name not in excluded and self.view.present(name):
                found[name] = None
                if len(found) == number:
                    break
        return list(found)

    def take(self) -> list[tuple[Address, Packet]]:
        """Return the gossip packets that are waiting to be sent, with their addresses, and clear the queue."""
        packets = self._packets
        self._packets = []
        return packets

    def send(
        self, name: str, parts: tuple[Message, ...], first: MemberUpdate | None = None
    ) -> None:
        """Queue a gossip packet with these messages for the named node, if its address is known.

        The packet includes the membership update `first`. By default, that is any update that
        claims the recipient has failed or left, so that the recipient can refute it.
        """
        known = self.view.get(name)
        if known is not None:
            if first is None and known.state:
                first = known
            self.post((known.host, known.port), name, parts, first)

    def answer(self, name: str, source: Address, part: Message) -> None:
        """Queue a reply to a gossip packet.

        If the sender is suspected of failure, the reply includes that suspicion, so that the sender
        can refute it.
        """
        self.post(source, name, (part,), self.failure_update_for(name))

    def post(
        self, address: Address, name: str, parts: tuple[Message, ...], first: MemberUpdate | None
    ) -> None:
        """Queue a gossip packet for an address, filling its free space with `first` and other membership updates."""
        updates: tuple[MemberUpdate, ...] = ()
        if first is not None or len(self.broadcasts):
            updates = self.broadcasts.take(
                self.budget(name) - sum(map(size_of, parts)), self.view.size, first
            )
        self._packets.append((address, Packet(self.me.name, self.me.epoch, name, parts, updates)))

    def post_updates(self, address: Address, name: str, updates: tuple[MemberUpdate, ...]) -> None:
        """Queue a gossip packet that contains only these membership updates.

        The caller must ensure that they fit.
        """
        self._packets.append((address, Packet(self.me.name, self.me.epoch, name, (), updates)))

    def budget(self, name: str) -> int:
        """Return the bytes available for messages and membership updates in a gossip packet to the named node."""
        return MAX_PACKET - header_size(self.me.name, name)

    def failure_update_for(self, name: str) -> MemberUpdate | None:
        """Return the update that claims that a node has failed or left, if any, so that the node can refute it."""
        known = self.view.get(name)
        return known if known is not None and known.state != State.ALIVE else None
