"""The inputs of the agent's reducer. Times are seconds on the agent's monotonic clock."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from reknit.events import Event, RankError, Stall

from .frozen_process import ProcessSample


@dataclass(frozen=True, slots=True)
class EventReceived:
    """Reducer input: an event of the job was received from the event log.

    Attributes:
        seq: Sequence number in the event log.
        now: Monotonic time of receipt, in seconds.
        broker_clock_offset: The broker's clock (Unix time) minus the agent's monotonic clock, in
            seconds.
    """

    event: Event
    seq: int
    now: float
    broker_clock_offset: float = 0.0


@dataclass(frozen=True, slots=True)
class RegistrationSent:
    """Reducer input: the agent is publishing `node.joined`, and accepts the events after `seq`.

    At startup, `seq` is the sequence number of that `node.joined`. If the run is resubmitted, as
    after a loss of the event log, `seq` is that of the submission, and `Registered` follows.
    """

    seq: int
    now: float


@dataclass(frozen=True, slots=True)
class Registered:
    """Reducer input: after a resubmission, the agent's new `node.joined` was stored at `seq`.

    The reducer then announces the node's workers again. This input does not occur at startup.
    """

    seq: int
    now: float


@dataclass(frozen=True, slots=True)
class StartupCompleted:
    """Reducer input: the agent has caught up with the event log, so workers may start."""

    now: float


@dataclass(frozen=True, slots=True)
class Forked:
    """Reducer input: a worker process was forked."""

    worker: str
    incarnation: int
    pid: int
    now: float
    address: str = ""  # The `host:port` reserved for a rank process; empty for a ring worker.


@dataclass(frozen=True, slots=True)
class ForkFailed:
    """Reducer input: a worker process could not be forked."""

    worker: str
    error: str
    now: float


@dataclass(frozen=True, slots=True)
class Dying:
    """Reducer input: a worker process is terminating.

    An `Exited` input follows once it has been reaped.
    """

    worker: str
    pid: int
    now: float  # Monotonic time in seconds.
    also_dying: tuple[str, ...] = ()  # Other local workers that were also sent SIGKILL.


@dataclass(frozen=True, slots=True)
class Exited:
    """Reducer input: a worker process has exited and was reaped.

    Attributes:
        code: Exit status, or the negated signal number.
        now: Monotonic time at which the exit was detected.
        out_of_memory: Whether the OOM kill counter of the agent's cgroup increased.
        machine_out_of_memory: Whether the machine-wide OOM kill counter increased.
        orphaned: Whether the worker died because the forkserver was killed.
        stderr_tail: The last lines that the process wrote to stderr.
        step: Latest step in the worker's heartbeats, or in a rank's step counter; -1 if there is
            none.
        log: Path of the worker's log file.
        error: The exception that a rank reported.
        stack: The latest Python stack that a rank reported.
        idle_seconds: See `WorkerExited`, which also describes `in_first_accumulation`,
            `queued_steps`, `worked_seconds`, `stall` and `left_loop_early`.
        unsaved_result: Why the final checkpoint of `reknit.State` is not durable.
    """

    worker: str
    pid: int
    code: int
    now: float
    out_of_memory: bool = False
    machine_out_of_memory: bool = False
    orphaned: bool = False
    stderr_tail: str = ""
    step: int = -1
    log: str = ""
    error: RankError | None = None
    stack: str = ""
    idle_seconds: float | None = None
    in_first_accumulation: bool = False
    queued_steps: int = 0
    worked_seconds: float = 0.0
    stall: Stall | None = None
    unsaved_result: str | None = None
    left_loop_early: bool = False


@dataclass(frozen=True, slots=True)
class RankConnecting:
    """Reducer input: a rank has started to use the connections of ``torch.distributed``."""

    worker: str
    now: float


@dataclass(frozen=True, slots=True)
class Blocked:
    """Reducer input: a rank that was asked to stop is blocked in a collective."""

    worker: str
    now: float


@dataclass(frozen=True, slots=True)
class HealthChecked:
    """Reducer input: the command of `--health-check` has ended."""

    now: float
    error: str | None = None  # How the command failed.
    output: str = ""


@dataclass(frozen=True, slots=True)
class RestartRequested:
    """Reducer input: a rank has asked for a planned restart of all ranks."""

    reason: str
    now: float


@dataclass(frozen=True, slots=True)
class Preloaded:
    """Reducer input: new worker processes are now forked with torch already loaded."""

    now: float


@dataclass(frozen=True, slots=True)
class StandbysChecked:
    """Reducer input: the agent has updated its standbys."""

    now: float
    depends_on_rank: bool  # Whether their imports may read `RANK`, so a resize needs new standbys.
    are_ready: bool  # This is also true if they are turned off.


@dataclass(frozen=True, slots=True)
class SnapshotsChanged:
    """Reducer input: the node may hold a snapshot that no checkpoint contains.

    Attributes:
        ranks_are_saving: Whether the workers are expected to write a checkpoint themselves, so that
            the agent need not. Each input replaces the previous value.
    """

    now: float
    ranks_are_saving: bool = False


@dataclass(frozen=True, slots=True)
class SaveEnded:
    """Reducer input: a `SaveSnapshot` action has succeeded or failed."""

    now: float


@dataclass(frozen=True, slots=True)
class Ticked:
    """Reducer input: the periodic timer fired.

    Includes a sample of the process state of each running worker.

    Attributes:
        connected: Whether the broker is reachable.
        ring_step: The number of steps that the local ring workers have committed, if it is known.
    """

    now: float
    samples: Mapping[str, ProcessSample]
    connected: bool = True
    ring_step: int | None = None


@dataclass(frozen=True, slots=True)
class Signaled:
    """Reducer input: the agent received a stop signal, such as SIGTERM."""

    number: int
    now: float


Input = (
    EventReceived
    | RegistrationSent
    | Registered
    | StartupCompleted
    | Forked
    | ForkFailed
    | Dying
    | Exited
    | Ticked
    | Signaled
    | RankConnecting
    | Blocked
    | HealthChecked
    | Preloaded
    | StandbysChecked
    | RestartRequested
    | SnapshotsChanged
    | SaveEnded
)
