"""The actions that the agent's reducer returns, and that `Agent` performs."""

from __future__ import annotations

from dataclasses import dataclass

from reknit.events import Event, WorldChanged


@dataclass(frozen=True, slots=True)
class Fork:
    """Action: fork a worker's process once the children of its previous process have exited.

    Attributes:
        fork_count: The number of earlier processes of this worker.
        last_incarnation: The incarnation of the worker's previous process, or 0.
        device: The device index that the process leases.
        low_priority: Whether to run at lower CPU priority until admitted, because other workers are
            already training.
    """

    worker: str
    fork_count: int
    last_incarnation: int
    device: int
    low_priority: bool = False


@dataclass(frozen=True, slots=True)
class StartRanks:
    """Action: start the training script in this node's idle rank processes.

    Without `serve_store`, the agent starts no TCPStore for the ranks.
    """

    world: WorldChanged
    serve_store: bool = True


@dataclass(frozen=True, slots=True)
class PrepareStandbys:
    """Action: start standbys, the processes that import the script's packages before a restart.

    The fields describe the ranks after a planned resize. If `workers` is empty, the standbys are
    prepared for the current ranks instead.
    """

    nodes: tuple[str, ...]  # The node of each rank.
    workers: tuple[str, ...]  # This node's workers, in rank order.


@dataclass(frozen=True, slots=True)
class CheckHealth:
    """Action: run the command of `--health-check`. A `HealthChecked` input follows."""


@dataclass(frozen=True, slots=True)
class SaveSnapshot:
    """Action: write the latest in-memory snapshot as a checkpoint, unless it is already saved.

    A `SaveEnded` input follows.
    """

    after_failure: bool = False


@dataclass(frozen=True, slots=True)
class RequestExit:
    """Action: ask a worker process to exit gracefully.

    A ring worker receives SIGTERM. In restart mode, the rank's process group receives the node's
    stop signal.
    """

    worker: str


@dataclass(frozen=True, slots=True)
class Kill:
    """Action: send SIGKILL to a worker and its process group."""

    worker: str


@dataclass(frozen=True, slots=True)
class Watch:
    """Action: monitor a worker process, to detect its termination before it is reaped."""

    worker: str


@dataclass(frozen=True, slots=True)
class Post:
    """Action: queue an event for publishing to the job's event log."""

    event: Event
    id: str


@dataclass(frozen=True, slots=True)
class PrintMessage:
    """Action: print a message on stderr."""

    text: str


@dataclass(frozen=True, slots=True)
class End:
    """Action: exit the agent with a code and an optional final message."""

    code: int
    final_message: str | None = None


Action = (
    Fork
    | StartRanks
    | PrepareStandbys
    | CheckHealth
    | SaveSnapshot
    | RequestExit
    | Kill
    | Watch
    | Post
    | PrintMessage
    | End
)
