"""The state of the agent's reducer, the inputs that it receives, and the actions that it returns.

All values are immutable. Times are seconds on the agent's monotonic clock.
"""

from __future__ import annotations

import dataclasses
import signal
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from reknit import events
from reknit.events import Event, RankError, WorldChanged

from .frozen_process import Look, Stillness

# ---------------------------------------------------------------------------------------------------------------- State


Phase = Literal["waiting", "forking", "alive", "ending", "killed", "empty"]
"""waiting: to be forked at `due`; forking; alive; ending: asked to leave, killed at `deadline`; killed: SIGKILL sent,
given up as unreaped at `deadline`; empty: no process, and none wanted."""

Mode = Literal["starting", "running", "draining", "finishing", "failing", "ended"]
"""starting: the log is being read; draining: this node leaves; finishing: the run is completed, scripts may go on to
their end; failing: the run failed."""


@dataclass(frozen=True, slots=True)
class Place:
    """A worker id of this node and the process that has it now, if any."""

    worker: str  # the id, `<node>-<index>`
    phase: Phase = "waiting"  # see `Phase`
    wanted: bool = True  # the node shall keep a worker here; False after a scale down or a drain of this worker
    due: float = 0.0  # monotonic second of the next fork (waiting)
    deadline: float = 0.0  # monotonic second of the next measure (ending, killed)
    attempt: int = 0  # processes forked so far
    failures: int = 0  # failures in a row
    incarnation: int = 0  # of the present process, else of the last one
    pid: int = 0  # of the present process, else of the last one
    forked_at: float = 0.0  # monotonic second
    registered: bool = False  # this process has asked to be let in
    ever_registered: bool = False  # some process of this id had
    leasing: bool = False  # it takes leased shards: one that fails is tried again by others, up to a limit
    member: bool = False  # this process is, as far as the log goes, in the world
    spare: bool = False  # ... as a spare.
    finished: bool = False  # this process left the step loop with the last step applied
    leaving: bool = False  # this process leaves politely, whoever asked it
    evicted_at: float | None = None  # monotonic second at which a newer world came without this living process
    stillness: Stillness = field(default_factory=Stillness)  # see `frozen_process`
    step: int = -1  # last step heard of, -1 for none
    successor: str = ""  # worker that takes its place: this one leaves once that is in the world
    refused: str = ""  # why the job does not let it in
    error: str = ""  # what its script raised, one line
    why: str = ""  # why we end it, in words; empty while we do not
    again: bool = False  # after we have killed it a fresh one takes its place
    tail: str = ""  # last stderr lines of its last failure
    log: str = ""  # path of its log
    result: Literal["", "ok", "failed"] = ""  # how its last process ended: `ok`, `failed`, or empty for neither
    address: str = ""  # The port reserved for a rank process; empty if the process was forked as a ring worker.
    rank: int = -1  # The rank that the process was started with; -1 while it is idle.
    rank_error: events.RankError | None = None  # Why the agent killed the rank, if that counts as its failure.

    @property
    def living(self) -> bool:
        """True while there is a process, or one is being forked."""
        return self.phase in {"forking", "alive", "ending", "killed"}

    @property
    def busy(self) -> bool:
        """True while there is, or will be, a process."""
        return self.living or self.phase == "waiting"


@dataclass(frozen=True, slots=True)
class State:
    """The node."""

    node: str  # its name
    job: str  # the job's name
    run: str  # unique id of the run
    grace: float  # seconds from SIGTERM to SIGKILL
    evict_grace: float  # seconds that an evicted worker gets to come back
    places: tuple[Place, ...]  # by index
    mode: Mode = "starting"  # see `Mode`
    joined: int = 0  # stream sequence of our node.joined; 0 until it is known
    begun: bool = False  # the log has come to our run's submission
    host: str = ""  # where this agent runs, to recognise a second agent of the node's name
    pid: int = 0  # this agent's
    training: bool = False  # the newest world of the run is at work
    held_until: float = 0.0  # monotonic second at which the node's quarantine ends, 0: it is in none
    target: int = 0  # how many workers the node shall keep, as last told
    why: str = ""  # why the node drains, or how the run ended
    code: int = 0  # exit code so far
    root: str = ""  # the failure that everything began with, for the last words
    hurry: bool = False  # nobody is asked any more, only killed
    signals: int = 0  # how many SIGTERM and SIGINT so far
    signalled_at: float = 0.0  # monotonic second of the first one
    linger_until: float | None = None  # monotonic second until which an agent without workers waits for the run's end
    stop_signal: int = signal.SIGTERM  # The signal with which ranks are asked to stop.
    training_mode: events.Mode = "ring"
    # The remaining fields are only used outside ring mode. See `ranks.py`.
    node_rank: int = -1
    spares: int = 0  # Workers to add if the job selects ring mode.
    allow_remote: bool = True  # torch's unauthenticated connections may span hosts.
    selections: frozenset[str] = frozenset()  # The modes that this agent has published.
    announced: tuple[events.Member, ...] = ()  # The processes in the latest `node.ready`.
    announcements: int = 0
    attempt: int = 0  # Generation of the attempt that this node takes part in; 0 if there is none.
    stopping: bool = False  # The ranks of that attempt have been asked to stop.
    attempt_failed: bool = False  # A rank or a node of that attempt has failed.
    untrusted: bool = False  # That attempt spans hosts, although `allow_remote` is not set.
    others_run: bool = False  # The latest world is running.

    @property
    def healthy(self) -> bool:
        """Whether all ranks of the attempt can still reach a step boundary together."""
        return not self.attempt_failed and self.mode != "failing"

    def place(self, worker: str) -> Place | None:
        """Return the place of a worker id, None if it is not of this node."""
        return next((p for p in self.places if p.worker == worker), None)

    def with_place(self, place: Place) -> State:
        """Return the state with one place replaced."""
        return dataclasses.replace(self, places=tuple(place if p.worker == place.worker else p for p in self.places))


def _place_id(node: str, index: int) -> str:
    """Return the id of a node's worker."""
    return f"{node}-{index}"


def fresh(node: str, job: str, run: str, nproc: int, *, grace: float, evict_grace: float, host: str, pid: int) -> State:
    """Return the state of a node whose agent has just started."""
    places = tuple(Place(_place_id(node, i)) for i in range(nproc))
    return State(node, job, run, grace, evict_grace, places, host=host, pid=pid, target=nproc)


def one_more(state: State, now: float) -> tuple[State, str]:
    """Have another worker started; return the state with it, and its id."""
    for place in state.places:
        if place.wanted or place.refused:
            continue
        if place.living:
            # still on its way out: its successor is forked when it is gone
            return state.with_place(dataclasses.replace(place, wanted=True, again=True)), place.worker
        fresh = Place(place.worker, due=now, attempt=place.attempt, incarnation=place.incarnation)
        return state.with_place(dataclasses.replace(fresh, ever_registered=place.ever_registered)), place.worker
    new = Place(_place_id(state.node, len(state.places)), due=now)
    return dataclasses.replace(state, places=(*state.places, new)), new.worker


def next_incarnation(wall_ms: int, attempt: int, last: int) -> int:
    """Return `wall_ms << 8 | attempt & 255`, or `last + 1` should the wall clock have been set back."""
    return max((wall_ms << 8) | (attempt & 255), last + 1)


# --------------------------------------------------------------------------------------------------------------- Inputs


@dataclass(frozen=True, slots=True)
class Heard:
    """An event of the job, from the log."""

    event: Event  # what was said
    seq: int  # its place in the stream
    now: float  # monotonic seconds
    ahead: float = 0.0  # what the broker's clock shows, seconds since the epoch, less our monotonic clock


@dataclass(frozen=True, slots=True)
class Began:
    """The log is read up to our node.joined and beyond: workers may start."""

    now: float


@dataclass(frozen=True, slots=True)
class Forked:
    """A worker process exists."""

    worker: str
    incarnation: int
    pid: int
    now: float
    address: str = ""  # The port reserved for a rank process; empty for a ring worker.


@dataclass(frozen=True, slots=True)
class ForkFailed:
    """No process could be made."""

    worker: str
    error: str
    now: float


@dataclass(frozen=True, slots=True)
class Dying:
    """The kernel has begun to end a worker process; that it was reaped follows."""

    worker: str  # its id
    pid: int  # of the process
    now: float  # monotonic seconds
    others: tuple[str, ...] = ()  # workers here whose processes were sent SIGKILL too


@dataclass(frozen=True, slots=True)
class Exited:
    """A worker process was reaped."""

    worker: str  # its id
    pid: int  # which of its processes
    code: int  # exit status, or minus the signal's number
    now: float  # monotonic second of the notice
    out_of_memory: bool = False  # the OOM killer's counter of our cgroup rose
    machine_short: bool = False  # the machine's rose
    orphaned: bool = False  # the process that forks this node's workers was ended, and they with it
    stderr_tail: str = ""  # its last lines on stderr
    step: int = -1  # last step its heartbeats told, -1 for none
    log: str = ""  # path of its log
    error: RankError | None = None  # The exception that a rank reported.
    stack: str = ""  # The latest Python stack that a rank reported.


@dataclass(frozen=True, slots=True)
class Selected:
    """The script in a rank process selected a mode."""

    worker: str
    mode: Literal["restart", "ring"]
    reason: str
    now: float
    uses_network: bool = False  # The script is about to open connections, as opposed to having exited.


@dataclass(frozen=True, slots=True)
class Preloaded:
    """New processes are now forked with the script's imports already loaded."""

    now: float


@dataclass(frozen=True, slots=True)
class Ticked:
    """A quarter of a second has passed; how the living workers look."""

    now: float
    looks: Mapping[str, Look]


@dataclass(frozen=True, slots=True)
class Signalled:
    """The agent received a signal that stops the node."""

    number: int
    now: float


Input = Heard | Began | Forked | ForkFailed | Dying | Exited | Ticked | Signalled | Selected | Preloaded


# -------------------------------------------------------------------------------------------------------------- Actions


@dataclass(frozen=True, slots=True)
class Fork:
    """Make a process for a worker id, once what its last process left behind is gone."""

    worker: str
    attempt: int
    last_incarnation: int
    behind: bool = False
    """Others train already: it stands back until it is one of them."""


@dataclass(frozen=True, slots=True)
class StartRanks:
    """Start the script in the node's idle processes."""

    world: WorldChanged
    serve_store: bool = True


@dataclass(frozen=True, slots=True)
class AskToLeave:
    """Ask a process to exit: a ring worker with SIGTERM, and a rank's process group with the node's stop signal."""

    worker: str


@dataclass(frozen=True, slots=True)
class Kill:
    """SIGKILL to the worker and all that belongs to it."""

    worker: str


@dataclass(frozen=True, slots=True)
class Watch:
    """Be told at once when the worker's process ends."""

    worker: str


@dataclass(frozen=True, slots=True)
class Post:
    """Put an event on the log, through the outbox."""

    event: Event
    id: str


@dataclass(frozen=True, slots=True)
class Say:
    """A line for people, on stderr."""

    text: str


@dataclass(frozen=True, slots=True)
class End:
    """The agent's work is done."""

    code: int
    last_words: str = ""


Action = Fork | StartRanks | AskToLeave | Kill | Watch | Post | Say | End


@dataclass(frozen=True, slots=True)
class Decision:
    """The next state and what to do."""

    state: State
    do: tuple[Action, ...] = ()

    def then(self, *do: Action) -> Decision:
        """Return this decision with more to do."""
        return Decision(self.state, self.do + do)

    def onto(self, before: tuple[Action, ...]) -> Decision:
        """Return this decision with something to do first."""
        return Decision(self.state, before + self.do)
