"""The actions that a `Supervisor` returns, and that the agent performs."""

from __future__ import annotations

from msgspec import Struct

from reknit.events import Event, WorldChanged


class Action(Struct, frozen=True):
    """The base class of the actions."""


class Fork(Action, frozen=True):
    """Fork a worker's process once the children of its previous process have exited."""

    worker: str
    fork_count: int  # The number of earlier processes of this worker.
    last_incarnation: int  # That of the previous process, or 0.
    device: int
    low_priority: bool = False  # Until it is admitted, because other workers are training.


class StartRanks(Action, frozen=True):
    """Start the training script in this node's idle processes."""

    world: WorldChanged
    serve_store: bool = True  # Whether the agent may start a TCPStore for the ranks.


class PrepareStandbys(Action, frozen=True):
    """Start standbys for a planned resize, or for the current ranks if `workers` is empty."""

    nodes: tuple[str, ...]  # The node of each rank.
    workers: tuple[str, ...]  # This node's workers, in rank order.


class CheckHealth(Action, frozen=True):
    """Check the node. A `HealthChecked` input follows."""

    command: bool = True  # That of `--health-check`.
    devices: bool = False
    ports: bool = False  # Whether the devices include the InfiniBand ports.


class SaveSnapshot(Action, frozen=True):
    """Write the latest snapshot as a checkpoint if it is unsaved. A `SaveEnded` input follows."""

    after_failure: bool = False
    is_final: bool = True  # If not, the node stays in the job, and a failed save is not retried.


class RequestExit(Action, frozen=True):
    """Send SIGTERM to a ring worker, or the node's stop signal to a rank's process group."""

    worker: str


class Kill(Action, frozen=True):
    """Send SIGKILL to a worker and its process group."""

    worker: str


class Watch(Action, frozen=True):
    """Monitor a worker process, to detect its termination before it is reaped."""

    worker: str


class Post(Action, frozen=True):
    """Queue an event for publishing to the job's event log."""

    event: Event
    id: str


class PrintMessage(Action, frozen=True):
    """Print a message on stderr."""

    text: str


class End(Action, frozen=True):
    """Exit the agent with a code and an optional final message."""

    code: int
    final_message: str | None = None
