"""Packets on their way out; each takes along the rumours that fit. And whom to send to, where chance decides."""

from __future__ import annotations

import random
from typing import Final

from reknit.config.address import Address

from .broadcast_queue import Spread
from .config import Preset, Self
from .members import Rumour, State, View
from .messages import Message, Packet, envelope, size_of

ROOM: Final = 1400 - 64  # bytes of a packet, without the seal


class Outgoing:
    """What one node sends; its other parts find here what all of them need: who it is, its view, figures and chance."""

    def __init__(self, me: Self, view: View, preset: Preset, chance: random.Random) -> None:
        self.me = me  # as it is now: a node takes a greater epoch if its clock was set back
        self.view = view
        self.preset = preset
        self.chance = chance
        self.spread = Spread(preset.retransmit)
        self._packets: list[tuple[Address, Packet]] = []

    def draw(self, number: int, *but: str) -> list[str]:
        """Draw up to so many different members that are there, without this node and some others."""
        size, left_out = self.view.count(), {self.me.name, *but}
        if size <= 2 * number + len(left_out):
            there = [name for name in self.view.names() if name not in left_out]
            return self.chance.sample(there, min(number, len(there)))
        found: dict[str, None] = {}
        for _ in range(8 * number):
            name = self.view.at(self.chance.randrange(size))
            if name not in left_out and self.view.present(name):
                found[name] = None
                if len(found) == number:
                    break
        return list(found)

    def take(self) -> list[tuple[Address, Packet]]:
        """Return the packets to send, once."""
        packets, self._packets = self._packets, []
        return packets

    def send(self, name: str, parts: tuple[Message, ...], first: Rumour | None = None) -> None:
        """Send to a member, if it is known; what is held against it goes along, unless `first` is to."""
        held = self.view.get(name)
        if held is not None:
            if first is None and held.state:
                first = held
            self.post((held.host, held.port), name, parts, first)

    def answer(self, name: str, source: Address, part: Message) -> None:
        """Send to where a packet of this member came from; what is held against it goes along."""
        self.post(source, name, (part,), self.known_bad(name))

    def post(self, address: Address, name: str, parts: tuple[Message, ...], first: Rumour | None) -> None:
        """Send to an address: parts, one rumour in any case, and others that fit."""
        rumours: tuple[Rumour, ...] = ()
        if first is not None or len(self.spread):
            rumours = self.spread.take(self.room(name) - sum(map(size_of, parts)), self.view.size, first)
        self._packets.append((address, Packet(self.me.name, self.me.epoch, name, parts, rumours)))

    def post_rumours(self, address: Address, name: str, rumours: tuple[Rumour, ...]) -> None:
        """Send these rumours and nothing else; they fit."""
        self._packets.append((address, Packet(self.me.name, self.me.epoch, name, (), rumours)))

    def room(self, name: str) -> int:
        """Bytes that a packet to this member has for parts and rumours."""
        return ROOM - envelope(self.me.name, name)

    def known_bad(self, name: str) -> Rumour | None:
        """What is held against a member, so that it hears of it and can refute."""
        held = self.view.get(name)
        return held if held is not None and held.state != State.ALIVE else None
