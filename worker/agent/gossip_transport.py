"""Runs the gossip protocol on a UDP socket.

Network errors never stop the agent, because gossip is only one input to failure detection.
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from reknit._utils import log
from reknit._utils.errors import WireError
from reknit.config.hosts import Address, join, split
from reknit.network.gossip.config import LocalNode, Preset
from reknit.network.gossip.dissemination import GossipEvent
from reknit.network.gossip.packets import PacketCodec
from reknit.network.gossip.protocol import Gossip
from reknit.security.key_file import read_key

_RECEIVE_BUFFER_BYTES = 1 << 20
_WARNING_INTERVAL = 10.0  # An unauthenticated peer must not be able to flood the log.


class GossipTransport(asyncio.DatagramProtocol):
    """One node's gossip, which runs only between a successful `open` with `start`, and `close`."""

    def __init__(
        self, node: str, preset: Preset, *, secret: str, changed: Callable[[GossipEvent], None]
    ) -> None:
        self.address = ""
        self.core: Gossip | None = None
        self.dropped = 0  # The number of datagrams that have failed authentication or decoding.
        self._node = node
        self._preset = preset
        self._codec = PacketCodec(secret)
        self._on_change = changed
        self._alarm: asyncio.TimerHandle | None = None
        self._last_warning = ""
        self._quiet_until = 0.0

    def use_key(self, key_file: str, job: str, *, wait: bool = True) -> None:
        """Load the current keys from a credentials file, if any. See `read_key` for `wait`."""
        if key_file:
            key = read_key(key_file, wait=wait)
            self._codec.use(*(key.for_job(entry.gossip, job) for entry in key.credentials))

    async def open(self, host: str) -> str | None:
        """Bind the socket, and return a message if that has failed."""
        loop = asyncio.get_running_loop()
        try:
            self._transport, _ = await loop.create_datagram_endpoint(lambda: self, (host, 0))
        except OSError as error:
            cause = error.strerror or error
            return f"gossip is disabled: failed to bind a UDP socket on {host}: {cause}"
        bound = self._transport.get_extra_info("socket")
        with suppress(OSError):
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        self.address = join(*bound.getsockname()[:2])
        return None

    def start(self, epoch: int) -> None:
        """Start the protocol. Of two agents with the same name, the higher `epoch` prevails."""
        if self.address:
            self.core = Gossip(
                LocalNode(self._node, epoch, split(self.address)),
                preset=self._preset,
                seed=int.from_bytes(os.urandom(8)),
                now=time.monotonic(),
            )
            self._flush(self.core)

    def meet(self, addresses: Iterable[Address]) -> None:
        """Contact other nodes."""
        if core := self.core:
            core.join(addresses)
            self._flush(core)

    def report(self) -> dict[str, Any]:
        """Return the gossip's fields of `NodeHeartbeat`."""
        return self.core.report() if self.core else {}

    def close(self) -> None:
        """Notify the peers that this node is shutting down, and close the socket."""
        if core := self.core:
            self.core = None
            core.leave(time.monotonic())
            self._send(core)
        if self.address:
            self._transport.close()

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        """Authenticate a datagram, and pass it to the protocol."""
        if core := self.core:
            try:
                packet = self._codec.decode(data)
            except WireError as error:
                self.dropped += 1
                self._warn(f"a datagram from {join(*addr[:2])} was dropped: {error}")
                return
            core.on_packet(time.monotonic(), packet, addr[:2])
            self._flush(core)

    def _on_alarm(self) -> None:
        if core := self.core:
            core.on_timer(time.monotonic())
            self._flush(core)

    def _flush(self, core: Gossip) -> None:
        self._send(core)
        if self._alarm:
            self._alarm.cancel()
        delay = core.due() - time.monotonic()
        self._alarm = asyncio.get_running_loop().call_later(delay, self._on_alarm)
        # The callback runs last, so that its exception cannot stop the timer.
        for event in core.take_events():
            self._on_change(event)

    def _send(self, core: Gossip) -> None:
        for address, packet in core.take_packets():
            try:
                self._transport.sendto(self._codec.encode(packet), address)
            except (OSError, ValueError, WireError) as error:  # ValueError: wrong address family.
                self._warn(f"a datagram to {join(*address)} was not sent: {error}")

    def _warn(self, text: str) -> None:
        if text != self._last_warning and time.monotonic() >= self._quiet_until:
            self._last_warning = text
            self._quiet_until = time.monotonic() + _WARNING_INTERVAL
            log.get("gossip").warning(text, node=self._node)
