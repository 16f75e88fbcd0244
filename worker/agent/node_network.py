"""The agent's direct connections to other nodes, which work without the broker."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from reknit.config.address import join, split
from reknit.config.child_process_env import AgentContext
from reknit.events import AgentJoined, Event
from reknit.network.gossip.config import TRAIN
from reknit.network.gossip.dissemination import GossipEvent

from . import endpoints
from .gossip_transport import GossipTransport
from .registration import NodeAddresses


class NodeNetwork:
    """Owns the node's ports for gossip and liveness probes.

    Call `open` before the node registers, and `start_gossip` afterward.
    """

    def __init__(self, context: AgentContext, on_gossip: Callable[[GossipEvent], None]) -> None:
        self._context = context
        self._liveness_server: asyncio.Server | None = None
        preset = None if context.gossip == "off" else TRAIN
        self.gossip = GossipTransport(
            context.node, preset, secret=context.secret, changed=on_gossip
        )
        self.gossip.use_key(context.endpoint.key, context.job)

    async def open(self, report: Callable[[str], None]) -> NodeAddresses:
        """Bind the ports, and return their addresses. The node can run without any of them."""
        context = self._context
        if problem := await self.gossip.open(context.host):
            report(problem)
        if context.mode != "ring":
            with suppress(OSError):  # Reserving the ports of the ranks reports the cause.
                self._liveness_server = await endpoints.open_liveness_port(context.host)
        liveness = ""
        if self._liveness_server is not None:
            liveness = join(*self._liveness_server.sockets[0].getsockname()[:2])
        return NodeAddresses(gossip=self.gossip.address, liveness=liveness)

    def start_gossip(self, epoch: int) -> None:
        """Start to exchange gossip. See `GossipTransport.start` for `epoch`."""
        self.gossip.start(epoch)

    def on_event(self, event: Event) -> None:
        """Track the other nodes of the run."""
        match event:
            case AgentJoined(run=self._context.run) if event.gossip_address:
                self.gossip.meet([split(event.gossip_address)])

    def reload_credentials(self) -> None:
        """Apply a key rotation, without waiting for the file system."""
        self.gossip.use_key(self._context.endpoint.key, self._context.job, wait=False)

    def close(self) -> None:
        """Stop gossip.

        The liveness port stays open, because a refused connection means that the agent has died.
        """
        self.gossip.close()
