"""The observations that the agent passes to its `Supervisor`."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from reknit.events import Event, RankError, Stall


class Input(Struct, frozen=True):
    """The base class of the observations."""


class EventReceived(Input, frozen=True):
    """An event of the job was received from the event log."""

    event: Event
    seq: int
    broker_clock_offset: float = 0.0  # The broker's Unix time minus the agent's monotonic time.


class RegistrationSent(Input, frozen=True):
    """The agent is publishing `node.joined`, and accepts the events after `seq`.

    At startup, `seq` is the sequence number of that `node.joined`. If the run is resubmitted, as
    after a loss of the event log, `seq` is that of the submission, and `Registered` follows.
    """

    seq: int


class Registered(Input, frozen=True):
    """After a resubmission, the agent's new `node.joined` was stored at `seq`.

    The supervisor then announces the node's workers again. This input does not occur at startup.
    """

    seq: int


class StartupCompleted(Input, frozen=True):
    """The agent has caught up with the event log, so workers may start."""


class Forked(Input, frozen=True):
    """A worker process was forked."""

    worker: str
    incarnation: int
    pid: int
    address: str = ""  # The `host:port` reserved for a rank process; empty for a ring worker.


class ForkFailed(Input, frozen=True):
    """A worker process could not be forked."""

    worker: str
    error: str


class Dying(Input, frozen=True):
    """A worker process is terminating. `Exited` follows once it has been reaped."""

    worker: str
    pid: int
    also_dying: tuple[str, ...] = ()  # Other local workers that were also sent SIGKILL.


class Exited(Input, frozen=True):
    """A worker process has exited and was reaped. `WorkerExited` describes most fields."""

    worker: str
    pid: int
    code: int  # The exit status, or the negated signal number.
    out_of_memory: bool = False  # The OOM kill counter of the agent's cgroup increased.
    machine_out_of_memory: bool = False  # The machine-wide counter increased.
    orphaned: bool = False  # It died because the forkserver was killed.
    stderr_tail: str = ""
    step: int = -1  # The latest in its heartbeats or in its step counter.
    log: str = ""

    # Only ranks report these.
    error: RankError | None = None
    stack: str = ""
    idle_seconds: float | None = None
    in_first_accumulation: bool = False
    queued_steps: int = 0
    worked_seconds: float = 0.0
    stall: Stall | None = None
    # Why the final checkpoint, or the copy of a Trainer's `output_dir`, is not durable.
    unsaved_result: str | None = None
    left_loop_early: bool = False
    before_first_collective: bool = False


class RankConnecting(Input, frozen=True):
    """A rank has started to use the connections of ``torch.distributed``."""

    worker: str


class Blocked(Input, frozen=True):
    """A rank that is being stopped is blocked in a collective."""

    worker: str


class Hanging(Input, frozen=True):
    """A rank that uses a GPU has been stalled for `--hang-alert-after`. This input repeats."""


class HealthChecked(Input, frozen=True):
    """A `CheckHealth` action has ended."""

    error: str | None = None  # How the command failed.
    output: str = ""
    device_fault: str | None = None


class RestartRequested(Input, frozen=True):
    """A rank has requested a planned restart of all ranks."""

    reason: str


class Refused(Input, frozen=True):
    """A rank has found that this node does not have the inputs of the job."""

    reason: str


class Preloaded(Input, frozen=True):
    """New worker processes are now forked with torch already loaded."""


class StandbysChecked(Input, frozen=True):
    """The agent has updated its standbys."""

    depends_on_rank: bool  # Whether their imports may read `RANK`, so a resize needs new standbys.
    are_ready: bool  # This is also true if they are turned off.


class SnapshotsChanged(Input, frozen=True):
    """The node may hold a snapshot that no checkpoint contains."""

    ranks_are_saving: bool = False  # They are expected to write a checkpoint themselves.


class SaveEnded(Input, frozen=True):
    """A `SaveSnapshot` action has succeeded or failed."""


class Waiting(Input, frozen=True):
    """A ring worker's heartbeat shows that it waits for a membership."""

    worker: str
    incarnation: int


class ProcessSample(Struct, frozen=True):
    """The scheduling state of a process's main thread."""

    letter: str  # The kernel's state letter.
    switches: int = 0  # Context switches. An increase shows that the thread ran.


class Ticked(Input, frozen=True):
    """The periodic timer fired."""

    samples: Mapping[str, ProcessSample]  # For each running worker.
    connected: bool = True  # The broker is reachable.
    ring_step: int | None = None  # The number of steps that the local ring workers have committed.
    orphans: Mapping[int, float] = {}  # When each remaining child of a dead worker was killed.


class Signaled(Input, frozen=True):
    """The agent received a stop signal, such as SIGTERM."""

    number: int
