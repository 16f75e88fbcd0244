"""What workers and nodes say of themselves four times a second; never stored."""

from __future__ import annotations

from typing import Literal

from .common import Part, Pulse

INTERVAL = 0.25  # seconds between two heartbeats


def one_in(members: int) -> int:
    """Return which of its heartbeats a worker sends, one in so many, in a world of so many members; 0: in none yet.

    Each service hears all of them: a thousand workers at 4 Hz take a third of a core in each, and agents, links and
    neighbours tell of a death sooner. So there are a thousand a second at most up to a thousand workers. Who waits for
    the first world to begin may be one of as many.
    """
    if members == 0 or members > 500:
        return 4
    return 1 if members <= 250 else 2


class Stall(Part, frozen=True):
    """The state of a rank that has not started or completed a collective for some time (restart mode)."""

    seconds: float  # Time since the last collective started or completed.
    collective: str = ""  # The collective that the rank waits in, such as "all_reduce #12 in group 0"; empty if none.
    shapes: str = ""  # Input shapes of that collective.
    initializing: bool = False  # The rank waits in `init_process_group`.
    stack: str = ""  # Python stack of the main thread.


class WorkerHeartbeat(Pulse, frozen=True, tag="worker"):
    """A worker's heartbeat, 4 Hz (less in large worlds: `one_in`), from its bus thread."""

    worker: str
    incarnation: int
    generation: int
    step: int  # step in flight
    committed: int  # number of committed steps
    phase: Literal["starting", "compute", "reduce", "mend", "wait", "learn", "user", "evaluate", "finish"] = "starting"
    """compute: a micro-batch; reduce: in the ring; mend: linking, roll call; wait: for a world; learn: receiving state;
    user: the script's own code between steps; evaluate: in `ring.evaluate`; finish: after the last step."""
    in_phase: float = 0.0  # seconds since the phase or the step changed last
    samples: int = 0  # samples in committed steps so far
    rate: float = 0.0  # samples a second of the whole job, over the last seconds
    step_seconds: float = 0.0
    compute_seconds: float = 0.0  # own compute time a slot, recent mean: what tells a straggler
    slots: int = 0  # how many slots this worker has now
    loss: float | None = None
    loss_finite: bool = True
    epoch: int = 0
    steps_in_all: int = 0
    rss: int = 0
    current: bool = False  # false while learning
    cpu_seconds: float = 0.0  # processor time of the process since it began
    stall: Stall | None = None


class NodeHeartbeat(Pulse, frozen=True, tag="node"):
    """An agent's heartbeat, 4 Hz."""

    node: str
    workers: dict[str, str] = {}  # worker -> kernel process state letter
    load: float = 0.0
    memory_free: int = 0  # bytes that its workers can still take: the machine's, its control group's or its own limit
    disk_free: int = 0  # bytes on the disk of its logs, 0: not told
    pressure: dict[str, float] = {}
    """memory, io -> share of the last ten seconds in which all work stood still for want of it, 0 to 1."""
    silent: tuple[str, ...] = ()  # nodes that this one watches and that do not answer it
    sick: bool = False  # most of those that it watches do not answer: the fault is its own, it says nothing of others
    view: int = 0  # digest of who is alive in its view
    rtt: dict[str, float] = {}  # node -> round trip to it in milliseconds, for those that it watches
    rss: int = 0  # of the agent itself
    cpu_seconds: float = 0.0  # likewise
    copied: int = -1  # steps in the newest copy of the state that its memory holds, -1: none
    copied_bytes: int = 0  # memory that such copies take
    bandwidth: dict[str, float] = {}  # node -> bytes a second from it, as measured before a ring began
    ranks: tuple[WorkerHeartbeat, ...] = ()  # Restart mode: ranks have no broker connection, so the agent reports them.
