"""What nodes' agents say of themselves."""

from __future__ import annotations

from typing import Literal

from .common import Event, Member


class AgentJoined(Event, frozen=True, tag="node.joined"):
    """A node's agent is up."""

    node: str
    run: str
    host: str
    pid: int
    nproc: int
    client_id: int = 0  # NATS client id of the agent's connection: ties `$SYS` disconnect notices to the node
    labels: dict[str, str] = {}
    """What the node says of itself, such as rack and zone: the ring goes through one place before it goes on."""
    gossip: str = ""  # `host:port` at which the agent takes gossip, "" if it takes none
    identity: str = ""  # what the platform calls the run that this node was started for, "" if it does not say
    room: int = 0  # workers that its processors, or accelerators, are enough for; 0: not told
    again: int = 0  # the same agent has said it before, at this sequence of a log that was lost since; 0: it is new
    probe: str = ""  # `host:port` at which others measure the bandwidth from it; empty: nowhere


class NodeReady(Event, frozen=True, tag="node.ready"):
    """A node runs no ranks, and has one idle process for each rank that it can start (restart mode)."""

    node: str
    run: str
    members: tuple[Member, ...]  # In order of local rank. Each address is a port reserved for that process.
    node_rank: int = -1  # The value of `--node-rank`, or -1 if it was not given.


class AgentLeft(Event, frozen=True, tag="node.left"):
    """A node's agent goes or is gone; its workers ended before it."""

    node: str
    reason: str = ""
    arrival: int = 0
    """Sequence of the `node.joined` that this is the end of, where somebody else says it; 0: the newest."""
    joined: int = 0  # the same where the agent says it itself; 0: not told
    swept: bool = False  # its guard says it, which kills all that is left of the node
    done: bool = False
    """It had nothing more to do: the run is over, or its scripts are. Else it was asked to leave, or is lost."""
    lost: bool = False  # Membership published this event because the agent and all its workers are unresponsive.


class NodeHeld(Event, frozen=True, tag="node.held"):
    """New workers of a node are kept out of the world for a while; those that are in stay. Said by membership."""

    node: str
    run: str
    cause: Literal["flapping", "failing"]
    """flapping: the node comes and goes; failing: its workers fail again and again."""
    until: float  # seconds since the epoch by the broker's clock
    seconds: float = 0.0  # how long it lasts in all
    count: int = 0  # how often it came back, or failed
    reason: str = ""
