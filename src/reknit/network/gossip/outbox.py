"""Builds outgoing packets, piggybacks membership updates on them, and selects random recipients."""

from __future__ import annotations

import dataclasses
import random
from typing import Final

from reknit.config.address import Address

from .broadcast_queue import BroadcastQueue
from .config import LocalNode, Preset
from .members import MemberList, MemberState, MemberUpdate
from .messages import Message, Packet, header_size, size_of

# Maximum packet size in bytes: `codec.MAX_DATAGRAM`, less a reserve for authentication.
MAX_PACKET: Final = 1400 - 64
# Rejection sampling is used only with more than this many candidates per requested member.
_MIN_CANDIDATES_PER_MEMBER: Final = 2
_MAX_DRAWS_PER_MEMBER: Final = 8


class PacketOutbox:
    """Builds and queues the outgoing gossip packets of the local node.

    It also holds the node's identity, member list, parameters and RNG, which the other gossip
    components share.
    """

    def __init__(self, me: LocalNode, view: MemberList, preset: Preset, rng: random.Random) -> None:
        self.me = me
        self.view = view
        self.preset = preset
        self.rng = rng
        self.broadcasts = BroadcastQueue(preset.retransmit_multiplier)
        self._packets: list[tuple[Address, Packet]] = []

    def advance_epoch(self, epoch: int) -> None:
        """Send all further packets with a higher epoch."""
        self.me = dataclasses.replace(self.me, epoch=epoch)

    def random_members(self, number: int, *exclude: str) -> list[str]:
        """Return up to `number` random live nodes, except the local node and `exclude`."""
        size = self.view.entry_count()
        excluded = {self.me.name, *exclude}
        if size <= _MIN_CANDIDATES_PER_MEMBER * number + len(excluded):
            candidates = [name for name in self.view.names() if name not in excluded]
            return self.rng.sample(candidates, min(number, len(candidates)))

        # Rejection sampling avoids listing all members of a large cluster.
        chosen: dict[str, None] = {}
        for _ in range(_MAX_DRAWS_PER_MEMBER * number):
            name = self.view.at(self.rng.randrange(size))
            if name not in excluded and self.view.present(name):
                chosen[name] = None
                if len(chosen) == number:
                    break
        return list(chosen)

    def take(self) -> list[tuple[Address, Packet]]:
        """Return the queued packets with their addresses, and clear the queue."""
        packets = self._packets
        self._packets = []
        return packets

    def send_to_member(
        self, name: str, messages: tuple[Message, ...], priority_update: MemberUpdate | None = None
    ) -> None:
        """Queue a gossip packet with these messages for the named node, if its address is known.

        The packet includes `priority_update`. By default, that is any update that claims that the
        recipient has failed or left, so that the recipient can refute it.
        """
        member = self.view.get(name)
        if member is None:
            return
        if priority_update is None:
            priority_update = self.failure_update_for(name)
        self.send_to_address(member.address, name, messages, priority_update)

    def answer(self, name: str, source: Address, message: Message) -> None:
        """Queue a reply to a gossip packet.

        If the sender is suspected of failure, the reply includes that suspicion, so that the sender
        can refute it.
        """
        self.send_to_address(source, name, (message,), self.failure_update_for(name))

    def send_to_address(
        self,
        address: Address,
        name: str,
        messages: tuple[Message, ...],
        priority_update: MemberUpdate | None,
    ) -> None:
        """Queue a packet, and fill its free space with `priority_update` and queued updates."""
        updates: tuple[MemberUpdate, ...] = ()
        if priority_update is not None or len(self.broadcasts):
            free_bytes = self.budget(name) - sum(map(size_of, messages))
            updates = self.broadcasts.take(free_bytes, self.view.size, priority_update)
        self._packets.append(
            (address, Packet(self.me.name, self.me.epoch, name, messages, updates))
        )

    def post_updates(self, address: Address, name: str, updates: tuple[MemberUpdate, ...]) -> None:
        """Queue a gossip packet that contains only these membership updates.

        The caller must ensure that they fit.
        """
        self._packets.append((address, Packet(self.me.name, self.me.epoch, name, (), updates)))

    def budget(self, name: str) -> int:
        """Return the bytes available for messages and updates in a packet to the named node."""
        return MAX_PACKET - header_size(self.me.name, name)

    def failure_update_for(self, name: str) -> MemberUpdate | None:
        """Return any update that claims that a node has failed or left, for it to refute."""
        update = self.view.get(name)
        if update is None or update.state == MemberState.ALIVE:
            return None
        return update
