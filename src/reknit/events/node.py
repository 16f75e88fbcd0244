"""Events about nodes and their agents.

`field(name=...)` gives the name of a field in the event log and in JSON output.
"""

from __future__ import annotations

from typing import Literal

from msgspec import field

from .common import Event, Layout, Member

# The value of `NodeReady.checked_generation` until a health check has succeeded.
NEVER_CHECKED = -1


class AgentJoined(Event, frozen=True, tag="node.joined"):
    """A node's agent has started and joined the run."""

    node: str
    run: str
    host: str
    pid: int
    nproc: int
    # The agent's NATS client ID, used to match `$SYS` disconnect advisories to the node.
    client_id: int = 0
    # Topology labels such as rack and zone. Nodes with the same labels are placed next to each
    # other in the ring.
    labels: dict[str, str] = {}
    # `host:port` of the agent's gossip socket, or empty if gossip is off.
    gossip_address: str = field(default="", name="gossip")
    # The scheduler's ID for the run that this node was started for, or empty if unknown.
    identity: str = ""
    # Number of workers that the node's CPUs or accelerators can support, or 0 if unknown.
    capacity: int = 0
    # Whether a running agent registers with a new event log, so that its workers still exist.
    is_reregistration: bool = field(default=False, name="again")
    # Restart mode: `host:port` that accepts connections for as long as the agent's process exists.
    liveness_address: str = field(default="", name="liveness")


class ControlPlaneHosted(Event, frozen=True, tag="node.hosting"):
    """Names the node that runs the control plane, in a job in which another node can take over."""

    node: str
    run: str
    # Whether the checkpoint directory had no rollback when this node took over. Snapshots from
    # before the takeover can then be restored while that directory is unavailable.
    precedes_rollbacks: bool = False


class NodeReady(Event, frozen=True, tag="node.ready"):
    """A node is ready to start its ranks in restart mode, and has an idle process for each."""

    node: str
    run: str
    # In order of local rank. Each address is a port reserved for that process.
    members: tuple[Member, ...]
    # The value of `--node-rank`, or -1 if it was not given.
    node_rank: int = -1
    # Whether a resize needs new standbys, because a package may read the rank.
    depends_on_rank: bool = False
    # The generation of the latest attempt that preceded the node's last successful health check,
    # where 0 precedes all attempts. None if the node has no check. Use `awaits_health_check`.
    checked_generation: int | None = field(default=None, name="checked")
    # The fault that the latest check of the devices has found. The node can still start its ranks.
    device_fault: str | None = None

    def awaits_health_check(self, generation: int) -> bool:
        """Return whether the node has yet to pass a health check after the given attempt."""
        return self.checked_generation is not None and self.checked_generation < generation


class NodeUnhealthy(Event, frozen=True, tag="node.unhealthy"):
    """A node cannot start ranks until its next `node.ready`, in restart mode."""

    node: str
    run: str
    # How `--health-check` ended, such as "exited with code 1", or which process has not exited.
    error: str
    output: str = ""  # The end of the command's stdout and stderr.
    # A killed rank is `slow-exit` after some seconds, and `unkillable` once the release of its
    # device no longer explains the delay.
    cause: Literal["health-check", "slow-exit", "unkillable"] = "health-check"

    @property
    def description(self) -> str:
        """A clause about the node, with the last line of the command's output."""
        if self.cause != "health-check":
            return self.error
        return ": ".join([f"its health check {self.error}", *self.output.splitlines()[-1:]])


class NodeJudged(Event, frozen=True, tag="node.judged"):
    """The membership service considers a node bad in restart mode, or no longer does."""

    node: str
    run: str
    # `left` means that the job has excluded the bad node, and `needed` that it still uses the node.
    # A verdict ends when it has `expired`, or when new evidence has `cleared` the node.
    state: Literal["left", "needed", "cleared", "expired"]
    evidence: str = ""
    is_faulty: bool = False  # The evidence is strong enough for a scheduler to avoid the machine.
    until: float | None = None  # The expiry on the broker's clock, or None until a check passes.
    number: int = 0  # Counts these events for each node.

    @property
    def is_bad(self) -> bool:
        """Whether the verdict is in effect."""
        return self.state in ("left", "needed")


class NodeResizing(Event, frozen=True, tag="node.resizing"):
    """A node will change its number of ranks as soon as all nodes have prepared their standbys."""

    node: str
    run: str
    generation: int  # The generation of the running attempt.
    ranks: int  # 0 if the node will leave.


class NodePrepared(Event, frozen=True, tag="node.prepared"):
    """A node has standbys for its ranks in a planned layout, or has stopped waiting for them."""

    node: str
    run: str
    generation: int  # The generation of the running attempt.
    layout: Layout


class AgentLeft(Event, frozen=True, tag="node.left"):
    """A node's agent is exiting or has been lost. The node's workers have already exited.

    Either the agent reports its own exit, or a third party reports its loss. A node can have
    several agents in turn, so both identify the agent by the sequence number of its `node.joined`
    event. Sequence numbers start at 1. An event with neither number refers to the latest agent.
    """

    node: str
    reason: str = ""

    # --- Set by the agent itself ---
    own_join_seq: int = field(default=0, name="joined")
    # True if the run or the node's scripts have finished. False if the node was drained or lost.
    done: bool = False
    # The agent exited by itself, because its workers failed and it does not restart them.
    gave_up: bool = False
    # The training has reached its end, but a script of this node has failed afterwards.
    script_failed: bool = False

    # --- Set by a third party ---
    lost_join_seq: int = field(default=0, name="arrival")
    # Published by the agent's subreaper, which kills the node's remaining processes.
    is_from_subreaper: bool = field(default=False, name="swept")
    # Membership published this event because the agent and all its workers are unresponsive.
    lost: bool = False

    @property
    def is_third_party_report(self) -> bool:
        """Whether another process reports the loss of the agent."""
        return self.lost_join_seq > 0


class NodeQuarantined(Event, frozen=True, tag="node.quarantined"):
    """Reports that a node is quarantined because it has repeatedly failed or rejoined the job.

    New workers on the node are not admitted until the quarantine ends. Workers that are already in
    the job stay.
    """

    node: str
    run: str
    # `flapping` if the node repeatedly leaves and rejoins, or `failing` if its workers fail
    # repeatedly in ring mode.
    cause: Literal["flapping", "failing"]
    # End of the quarantine, as Unix time on the broker's clock.
    until: float
    # Total duration of the quarantine.
    seconds: float = 0.0
    # Number of rejoins or failures that caused the quarantine.
    count: int = 0
    reason: str = ""
    # The rejoins or quarantines that still count, which determine the duration of the next one.
    unforgiven: int = 0
    # For `failing`, the part of `reason` that describes the failures.
    evidence: str = ""
