"""The life of one worker process, from its start to its end."""

from __future__ import annotations

from typing import Literal

from .common import Event, RankError, Terms


class WorkerStarted(Event, frozen=True, tag="worker.started"):
    """The agent forked a worker process; it is not in any world yet."""

    worker: str
    incarnation: int
    node: str
    pid: int
    attempt: int = 0


class WorkerRegistered(Event, frozen=True, tag="worker.registered"):
    """The worker is ready to take part: model built, address bound, terms known."""

    worker: str
    incarnation: int
    node: str
    run: str
    pid: int
    address: str
    terms: Terms
    has_state_of: int = -1
    """The step whose weights this worker already holds (a member that was evicted and comes back), -1: none."""
    client_id: int = 0  # NATS client id of the worker's connection


class WorkerDying(Event, frozen=True, tag="worker.dying"):
    """The kernel has begun to end the process: certain evidence. `worker.exited` follows with its status."""

    worker: str
    incarnation: int
    node: str
    pid: int
    expected: bool = False  # true after a drain or stop
    others: dict[str, int] = {}
    """Worker -> pid: processes of the node that were sent SIGKILL too. Each is told of by an event of its own as well,
    but that takes its time, and one world shall do for all of them."""


class WorkerExited(Event, frozen=True, tag="worker.exited"):
    """The agent reaped the process: certain evidence."""

    worker: str
    incarnation: int
    node: str
    pid: int
    code: int = 0  # exit status, or minus the signal's number
    signal: str = ""
    out_of_memory: bool = False
    stderr_tail: str = ""
    seconds_alive: float = 0.0
    last_step: int = -1
    expected: bool = False  # true after a finish, drain or stop
    log: str = ""  # path of the worker's log on its node
    error: RankError | None = None  # Restart mode: the exception that the rank raised before it was asked to stop.


class WorkerFailed(Event, frozen=True, tag="worker.failed"):
    """The user's script raised."""

    worker: str
    incarnation: int
    error: str
    traceback: str
    step: int = -1
    slot: int = -1
    samples: tuple[int, ...] = ()
    rank: int = -1
    """Restart mode: the rank whose failure ended the attempt. Membership publishes one such event per attempt."""
    signature: str = ""  # Restart mode: equal for repetitions of the same failure; empty if the cause was external.
    fatal: bool = False  # Restart mode: the failure ends the run.
    error_type: str = ""  # Ring mode: the name of the exception's class, or empty if there was no exception.
    usage_error: bool = False  # Ring mode: reknit rejected the script with a `UsageError`.


class WorkerLeasing(Event, frozen=True, tag="worker.leasing"):
    """The worker takes shards of a lease from now on; the first one to say so in a run opens it."""

    worker: str
    incarnation: int
    node: str
    run: str
    lease: str
    shards: int = 0  # of one epoch
    epochs: int = 1
    size: int = 1  # items a shard
    items: int = 0  # in the source
    source: str = ""  # digest of the items and their order, as far as they can be compared; "": they cannot
    tries: int = 3  # failures after which a shard is set aside
    over: bool = False  # the loop over its shards has come to its end: what follows is the script's own


class WorkerLeaving(Event, frozen=True, tag="worker.leaving"):
    """The worker asks to be planned out (drain, SIGTERM); it goes on computing until it is out of the world."""

    worker: str
    incarnation: int
    reason: str = ""
    idle: bool = False  # true: it has no slots any more; the next world is made without it
    unsaved: bool = False
    """It holds steps that no checkpoint has: a world that waits for more nodes runs on until one has them."""


class WorkerCaughtUp(Event, frozen=True, tag="worker.caught_up"):
    """A learner has applied every result: it is current and may be given slots."""

    worker: str
    incarnation: int
    generation: int
    step: int
    seconds: float = 0.0


class WorkerFinished(Event, frozen=True, tag="worker.finished"):
    """The worker left the step loop with the last step applied."""

    worker: str
    incarnation: int
    generation: int
    step: int
    state_hash: str = ""


class WorkerStuck(Event, frozen=True, tag="worker.stuck"):
    """The agent sees that a process does not run (stopped, uninterruptible) although it exists."""

    worker: str
    incarnation: int
    node: str
    state: str
    """Process state letter of the kernel and its meaning: `T stopped`, `D uninterruptible`; `R running` clears it."""
    seconds: float = 0.0


class WorkerDiverged(Event, frozen=True, tag="worker.diverged"):
    """A worker held other bits than the others; nothing it computed with them was committed.

    It learns anew; one with other data, or that computes other gradients, is refused.
    """

    worker: str
    incarnation: int
    node: str
    generation: int
    step: int
    what: Literal["result", "weights", "state", "data", "gradient"]
    """result: of that step, by its chain; weights: those the step was computed with; state: after the last step;
    data: other samples under the same numbers; gradient: another one from equal samples and weights."""
    digest: int
    right: int  # the others' digest
    by: Literal["majority", "own", "script"] = "majority"
    """majority: more than half of the others agree; own: a result changed while the worker stored it;
    script: the others agree, and so many weights differ that the script must be the cause."""
    observer: str = ""  # the worker that tells it


class WorkerUnreachable(Event, frozen=True, tag="worker.unreachable"):
    """Membership dialled the worker's address after a hint that it is gone."""

    worker: str
    incarnation: int
    address: str
    refused: bool = False
    """True: nobody listens there any more, so the process is gone; False: no answer, which alone proves nothing."""
    lost: bool = False
    """Of one outside the world: neither it nor its agent was heard for a minute either, so it is taken for gone."""
    error: str = ""
    observer: str = ""
