"""What can happen to an agent: each with `now`, the agent's monotonic clock in seconds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from reknit.events import Event, RankError

from .detect_stopped_process import Look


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
