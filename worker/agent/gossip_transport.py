"""Runs the gossip protocol on a UDP socket.

Network errors never stop the agent, because gossip is only one of several inputs to failure
detection.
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
from reknit.config.address import Address, join
from reknit.network.gossip.codec import PacketCodec
from reknit.network.gossip.config import LocalNode, Preset
from reknit.network.gossip.dissemination import GossipEvent
from reknit.network.gossip.protocol import Gossip
from reknit.security.key_file import read_key

_RECEIVE_BUFFER_BYTES = 1 << 20
_WARNING_INTERVAL = 10.0  # Minimum seconds between two warnings.

_log = log.get("gossip")


class GossipTransport(asyncio.DatagramProtocol):
    """Runs one node's gossip protocol on the current event loop.

    Does nothing if `preset` is None.

    Call `open` to obtain an address, `start` once the node has joined, and `close` last. Datagrams
    that arrive before `start` are ignored.
    """

    def __init__(
        self,
        node: str,
        preset: Preset | None,
        *,
        secret: str,
        changed: Callable[[GossipEvent], None],
    ) -> None:
        self.address = ""  # Listening address as `host:port`; empty until `open` succeeds.
        self.core: Gossip | None = None  # The protocol state; None until the protocol has started.
        self.dropped = 0  # Number of datagrams that failed authentication or decoding.
        self._node = node
        self._preset = preset
        self._codec = PacketCodec(secret)
        self._on_change = changed
        self._transport: asyncio.DatagramTransport | None = None
        self._local_address: Address = ("", 0)
        self._alarm: asyncio.TimerHandle | None = None
        self._last_warning: str | None = None
        self._quiet_until = 0.0

    def use_key(self, key_file: str, job: str, *, wait: bool = True) -> None:
        """Load the keys that authenticate gossip packets from a credentials file, if one is given.

        The agent calls this periodically, because the credentials may be rotated. See `read_key`
        for `wait`.
        """
        if key_file:
            key = read_key(key_file, wait=wait)
            secrets = [key.for_job(credentials.gossip, job) for credentials in key.credentials]
            self._codec.use(*secrets)

    def report(self) -> dict[str, Any]:
        """Return the gossip-related fields of `NodeHeartbeat`."""
        return self.core.report() if self.core is not None else {}

    async def open(self, host: str) -> str | None:
        """Bind the UDP socket, and return an error message if that has failed."""
        if self._preset is None:
            return None
        loop = asyncio.get_running_loop()
        try:
            transport, _ = await loop.create_datagram_endpoint(lambda: self, local_addr=(host, 0))
        except OSError as error:
            cause = error.strerror or error
            return f"gossip is disabled: failed to bind a UDP socket on {host}: {cause}"

        self._transport = transport
        bound: socket.socket = transport.get_extra_info("socket")
        with suppress(OSError):
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        self._local_address = bound.getsockname()[:2]
        self.address = join(*self._local_address)
        return None

    def start(self, epoch: int) -> None:
        """Start the gossip protocol.

        `epoch` must exceed the epochs of the node's earlier agents. If two agents use the
        same node name, the one with the higher epoch takes precedence.
        """
        if self._transport is None or self._preset is None:
            return
        self.core = Gossip(
            LocalNode(self._node, epoch, self._local_address),
            preset=self._preset,
            seed=int.from_bytes(os.urandom(8)),
            now=time.monotonic(),
        )
        self._flush()

    def meet(self, addresses: Iterable[Address]) -> None:
        """Contact the gossip peers at the given IP addresses and ports."""
        if self.core is not None and self._transport is not None:
            self.core.join(address for address in addresses if address != self._local_address)
            self._flush()

    def close(self) -> None:
        """Notify the gossip peers that this node is shutting down, and close the UDP socket."""
        if self._alarm is not None:
            self._alarm.cancel()
        if self._transport is not None:
            if self.core is not None:
                self.core.leave(time.monotonic())
                self._send()
            self._transport.close()
            self._transport = None

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        """Authenticate a received datagram and pass it to the gossip protocol."""
        if self.core is None or self._transport is None:
            return
        source = (addr[0], addr[1])
        try:
            packet = self._codec.decode(data)
        except WireError as error:
            self.dropped += 1
            self._warn(f"a datagram from {join(*source)} was dropped: {error}")
            return
        self.core.on_packet(time.monotonic(), packet, source)
        self._flush()

    def error_received(self, exc: Exception) -> None:
        """Ignore a UDP delivery error.

        The gossip protocol detects unreachable peers by their missing replies.
        """

    def _on_alarm(self) -> None:
        if self.core is not None and self._transport is not None:
            self.core.on_timer(time.monotonic())
            self._flush()

    def _flush(self) -> None:
        """Send the pending packets, schedule the protocol's next timer, and deliver the events."""
        assert self.core is not None
        self._send()
        if self._alarm is not None:
            self._alarm.cancel()
        loop = asyncio.get_running_loop()
        self._alarm = loop.call_later(max(0.0, self.core.due() - time.monotonic()), self._on_alarm)
        # The callback runs last, so that its exception cannot stop the timer.
        for event in self.core.take_events():
            self._on_change(event)

    def _send(self) -> None:
        assert self.core is not None
        assert self._transport is not None
        for address, packet in self.core.take_packets():
            try:
                self._transport.sendto(self._codec.encode(packet), address)
            except (OSError, ValueError, WireError) as error:
                # ValueError means that the address family is wrong.
                self._warn(f"a datagram to {join(*address)} was not sent: {error}")

    def _warn(self, text: str) -> None:
        """Log a rate-limited warning, so that an unauthenticated peer cannot flood the log."""
        if text != self._last_warning and time.monotonic() >= self._quiet_until:
            self._last_warning = text
            self._quiet_until = time.monotonic() + _WARNING_INTERVAL
            _log.warning(text, node=self._node)
