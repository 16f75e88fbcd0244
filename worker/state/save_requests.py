"""What an agent passes to its saver process.

A *saver* writes a snapshot from the node's shared memory to storage, when the training processes
cannot do so themselves. In restart mode, a snapshot is spread over the nodes, so their savers form
a group. In ring mode, each node has the whole state, and is a separate group.

The agent imports this module, so it must not import torch.
"""

from __future__ import annotations

import dataclasses
import socket

from reknit.config.child_process_env import AgentContext
from reknit.worker.process.agent_channel import Attached


@dataclasses.dataclass(frozen=True, slots=True)
class SaverGroup:
    """The savers that write one checkpoint together."""

    nodes: tuple[str, ...]  # In rank order.
    store: str  # The address of the TCPStore, which the first saver serves.
    after_failure: bool  # Whether a rank has made the run fail.
    is_final: bool = True  # If not, the job is waiting for nodes.

    @property
    def leader(self) -> str:
        """The node that has started the save, and serves the store."""
        return self.nodes[0]


@dataclasses.dataclass(frozen=True, slots=True)
class GroupSave:
    """A request to write this node's share of a snapshot."""

    context: AgentContext
    group: SaverGroup
    attached: Attached  # This node's snapshot files.
    # The listening socket on the first node, whose TCPStore takes ownership of it. Otherwise None.
    listener: socket.socket | None
    claim: str | None = None  # Of several groups with the same claim, only one writes.
