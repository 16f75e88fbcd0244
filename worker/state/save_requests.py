"""What an agent passes to its saver process.

The agent imports this module, so it must not import torch.
"""

from __future__ import annotations

import dataclasses
import socket

from reknit.config.child_process_env import AgentContext
from reknit.events import CheckpointRestored, RunConfiguration
from reknit.worker.process.agent_channel import Attached


@dataclasses.dataclass(frozen=True, slots=True)
class SaverGroup:
    """The savers that write one checkpoint together."""

    nodes: tuple[str, ...]  # In rank order.
    store: str  # The address of the TCPStore, which the first saver serves.
    after_failure: bool


@dataclasses.dataclass(frozen=True, slots=True)
class GroupSave:
    """A request to write this node's share of a snapshot of restart mode."""

    context: AgentContext
    group: SaverGroup
    attached: Attached  # This node's snapshot files.
    listener: socket.socket | None  # The listening socket for the TCPStore, on the first node.


@dataclasses.dataclass(frozen=True, slots=True)
class RingSave:
    """A request to write a snapshot of ring mode, of which this node has a complete copy."""

    context: AgentContext
    memory: tuple[str, ...]  # The paths of the node's snapshot files.
    terms: RunConfiguration
    generation: int  # The generation of the latest membership.
    restored: CheckpointRestored | None  # The run's latest restore.
    done: int  # The number of steps in a state that the script has loaded itself.
    event_log: str
    after_failure: bool


SaveRequest = GroupSave | RingSave
