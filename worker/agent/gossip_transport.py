"""Runs the gossip protocol on a UDP socket.

What goes wrong here never ends or holds up the agent: gossip is one kind of evidence among others.
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from reknit.config.address import Address, join
from reknit.gossip.codec import Seal
from reknit.gossip.config import Preset, Self
from reknit.gossip.dissemination import Happening
from reknit.gossip.protocol import Gossip
from reknit.runtime import log
from reknit.runtime.errors import WireError
from reknit.security.key_file import read_key

_BUFFER = 1 << 20

_log = log.get("gossip")


class GossipTransport(asyncio.DatagramProtocol):
    """One node's gossip, on the running loop; without a preset there is none, and nothing happens."""

    def __init__(self, node: str, preset: Preset | None, *, secret: str, changed: Callable[[Happening], None]) -> None:
        self.address = ""  # where it listens, as `host:port`; empty before `open` and where that failed
        self.core: Gossip | None = None  # the protocol; None before `begin` and where `open` failed
        self.dropped = 0  # datagrams that did not open
        self._node, self._preset = node, preset
        self._seal = Seal(secret)
        self._changed = changed
        self._transport: asyncio.DatagramTransport | None = None
        self._at: Address = ("", 0)
        self._alarm: asyncio.TimerHandle | None = None
        self._complained, self._quiet_until = "", 0.0

    def use_key(self, key_file: str, job: str) -> None:
        """Seal with what a key file holds now, if there is one; called again and again, for it may be replaced."""
        if key_file:
            key = read_key(key_file)
            self._seal.use(*(key.for_job(one.gossip, job) for one in key.credentials))

    def report(self) -> dict[str, Any]:
        """Return what a heartbeat tells of it: the fields of `NodeHeartbeat`."""
        return self.core.report() if self.core is not None else {}

    async def open(self, host: str) -> str:
        """Listen on an address of this machine; return what went wrong in words, empty if nothing did."""
        if self._preset is None:
            return ""
        loop = asyncio.get_running_loop()
        try:
            transport, _ = await loop.create_datagram_endpoint(lambda: self, local_addr=(host, 0))
        except OSError as error:
            return f"no gossip: UDP on {host}: {error.strerror or error}"
        self._transport = transport
        bound: socket.socket = transport.get_extra_info("socket")
        with suppress(OSError):
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER)
        self._at = bound.getsockname()[:2]
        self.address = join(*self._at)
        return ""

    def begin(self, epoch: int) -> None:
        """Take part, if it listens; `epoch`: sequence of `node.joined`, greater for the later agent of a name."""
        if self._transport is None or self._preset is None:
            return
        self.core = Gossip(
            Self(self._node, epoch, self._at),
            preset=self._preset,
            seed=int.from_bytes(os.urandom(8)),
            now=time.monotonic(),
        )
        self._flush()

    def meet(self, addresses: Iterable[Address]) -> None:
        """Get to know nodes at these numeric addresses."""
        if self.core is not None and self._transport is not None:
            self.core.meet(address for address in addresses if address != self._at)
            self._flush()

    def close(self) -> None:
        """Say goodbye and stop listening."""
        if self._alarm is not None:
            self._alarm.cancel()
        if self._transport is not None:
            if self.core is not None:
                self.core.leave(time.monotonic())
                self._send()
            self._transport.close()
            self._transport = None

    # ---------------------------------------------------------------------------------------------------- the loop

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        """Take one datagram in."""
        if self.core is None or self._transport is None:
            return
        source = (addr[0], addr[1])
        try:
            packet = self._seal.open(data)
        except WireError as error:
            self.dropped += 1
            self._complain(f"a datagram from {join(*source)} was dropped: {error}")
            return
        self.core.on_packet(time.monotonic(), packet, source)
        self._flush()

    def error_received(self, exc: Exception) -> None:
        """A datagram could not be delivered: who does not listen will be found silent, that is all."""

    def _on_alarm(self) -> None:
        if self.core is not None and self._transport is not None:
            self.core.on_timer(time.monotonic())
            self._flush()

    def _flush(self) -> None:
        assert self.core is not None
        self._send()
        for happening in self.core.happened():
            self._changed(happening)
        if self._alarm is not None:
            self._alarm.cancel()
        loop = asyncio.get_running_loop()
        self._alarm = loop.call_later(max(0.0, self.core.due() - time.monotonic()), self._on_alarm)

    def _send(self) -> None:
        assert self.core is not None
        assert self._transport is not None
        for address, packet in self.core.transmit():
            try:
                self._transport.sendto(self._seal.close(packet), address)
            except (OSError, ValueError, WireError) as error:  # ValueError: an address of the other family
                self._complain(f"a datagram to {join(*address)} was not sent: {error}")

    def _complain(self, text: str) -> None:
        """Log the first of a kind: a stranger that sends garbage shall not fill the log."""
        if text != self._complained and time.monotonic() >= self._quiet_until:
            self._complained, self._quiet_until = text, time.monotonic() + 10.0
            _log.warning(text, node=self._node)
