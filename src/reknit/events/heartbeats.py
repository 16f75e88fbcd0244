"""The heartbeats of workers, agents and reduction servers, which are frequent and not stored."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping
from typing import Literal

from .common import Heartbeat, Record

# Seconds between two heartbeats.
INTERVAL = 0.25
# Replaces `INTERVAL` for agents in restart mode, where no timeout for heartbeats is shorter than
# two seconds.
RESTART_MODE_INTERVAL = 0.5
# Up to this many workers send a heartbeat in every interval, which makes 1,000 per second.
_FULL_RATE_WORKERS = 250


def heartbeat_stride(members: int) -> int:
    """Return the factor by which the workers of a job lengthen their heartbeat interval.

    Every service receives every heartbeat, so its CPU load grows with the number of workers. Large
    jobs therefore send fewer heartbeats, at most 1,000 per second for up to 1,000 workers. This
    does not delay most failure detection, because agents and ring neighbors report a crash sooner.

    Args:
        members: Number of workers in the job. 0 means that the worker has not been admitted yet and
            selects the lowest rate, because the job may be large.
    """
    if members == 0 or members > 2 * _FULL_RATE_WORKERS:
        return 4
    return 1 if members <= _FULL_RATE_WORKERS else 2


class Stall(Record, frozen=True):
    """The state of a rank that has made no progress in collectives for a while (restart mode).

    `starting`, `initializing` and `first_step` give the rank's position in its script.
    `connecting`, `open_ended` and `timed_out` describe the call that `collective` names.
    """

    # Time since the last collective started or completed.
    seconds: float
    # The collective that the rank waits in, such as "all_reduce #12 in group 0"; empty if none.
    collective: str = ""
    # Input shapes of that collective.
    shapes: str = ""
    # The rank waits in `init_process_group`.
    initializing: bool = False
    # Python stack of the main thread.
    stack: str = ""
    # While the rank is in `state.loop()`, the time since its last step or collective.
    idle_seconds: float | None = None
    # The rank has not completed a step in that loop yet.
    first_step: bool = False
    # The name of the collective's process group, if it is known.
    group: str | None = None
    # The ranks of that group. None means that any rank may belong to it.
    members: tuple[int, ...] | None = None
    # The number of the collective within that group.
    sequence: int | None = None
    # The collective has reached the timeout of its process group.
    timed_out: bool = False
    # The collective is not enqueued yet, because NCCL is creating its communicator.
    connecting: bool = False
    # The rank waits in a call such as `recv`, which may take any time in a healthy job.
    open_ended: bool = False
    # The rank has left `state.loop()` or its Trainer, and has not entered another one.
    after_training: bool = False
    # The timeout of the collective's process group in seconds, if it is known.
    timeout: float | None = None
    # The script has not called `init_process_group` yet.
    starting: bool = False


WAIT_WINDOW_SECONDS = 10.0
WAIT_WINDOWS = 4


class WaitWindow(Record, frozen=True):
    """How a rank spent about `WAIT_WINDOW_SECONDS` of its time (restart mode)."""

    waiting: float  # The fraction of the time in which the rank was in a collective.
    paused: float = 0.0  # The fraction in unusually long gaps between two collectives.
    active: bool = True  # Whether any collective started or completed.


class Waits(Record, frozen=True):
    """A rank's recent time in collectives, which reveals stragglers (restart mode)."""

    # The latest `WAIT_WINDOWS` windows, oldest first.
    windows: tuple[WaitWindow, ...]
    # The most frequent Python stack outside collectives. Agents omit it for most ranks.
    stack: str = ""


Phase = Literal[
    "starting",
    "warmup",
    "compute",
    "reduce",
    "recover",
    "wait",
    "sync",
    "user",
    "trainer",
    "evaluate",
    "finish",
]


class WorkerHeartbeat(Heartbeat, frozen=True, tag="worker"):
    """The progress and resource usage of a worker.

    In ring mode, the worker sends it at 4 Hz, or less often in large jobs.

    In restart mode, the agent creates it for `NodeHeartbeat.ranks`. Only `worker`, `incarnation`,
    `rss`, `in_phase` (the rank's uptime) and the fields marked "Restart mode" then have a meaning.
    """

    worker: str
    incarnation: int
    generation: int
    # The step in progress.
    step: int
    # Number of committed steps.
    committed: int
    # The worker's current activity.
    # * `starting`: not training yet.
    # * `warmup`: computing its first micro-batch, which can include a compilation.
    # * `compute`: computing a further micro-batch.
    # * `reduce`: waiting for peers in a working ring, also in an evaluation or after the last step.
    # * `recover`: waiting, with the training state, for a new ring to connect and settle.
    #   Both ends of a state transfer also wait for each other in this phase.
    # * `wait`: waiting for a membership change.
    # * `sync`: waiting for the training state, or restoring it.
    # * `user`: running the script's own code between steps, or handling a piece of the state.
    # * `trainer`: running a Trainer's callbacks, evaluation or save, or the script after `train()`.
    # * `evaluate`: computing a micro-batch of `ring.evaluate`.
    # * `finish`: saving the final checkpoint, or running the code after the training loop.
    phase: Phase = "starting"
    # Seconds since the start of the phase, of a micro-batch or of a piece of state.
    in_phase: float = 0.0
    # Total number of samples in committed steps.
    samples: int = 0
    # Recent throughput of the whole job, in samples per second.
    rate: float = 0.0
    # Recent mean duration of a step.
    step_seconds: float = 0.0
    # Recent mean compute time per micro-batch, used to detect stragglers.
    compute_seconds: float = 0.0
    # Number of micro-batches per step that are assigned to this worker.
    slots: int = 0
    # The loss of the latest step, or None if it is unknown or not finite.
    loss: float | None = None
    # False if that loss was NaN or infinite.
    loss_finite: bool = True
    # Resident memory of the process without shared memory, such as snapshots, in bytes.
    rss: int = 0
    # Whether the worker's state is up to date. False while it is syncing.
    current: bool = False
    # CPU time that the process has used since it started.
    cpu_seconds: float = 0.0
    # Restart mode: set while the rank makes no progress.
    stall: Stall | None = None
    # Restart mode: the rank's recent time in collectives.
    waits: Waits | None = None
    # Restart mode: the total time for which saving has blocked this process.
    saving_seconds: float = 0.0
    # Restart mode: why the rank's latest snapshot has no replica.
    replication_error: str | None = None
    # Ring mode: the latest error of the object store while the worker waits for a checkpoint.
    store_error: str = ""


# The number of metrics that a process, a node or a job can report.
MAX_METRICS = 64


class LoggedValue(Record, frozen=True):
    """A value that a script has passed to `reknit.log`."""

    value: float
    # The number of steps that had been completed at the call, if it is known.
    step: int | None = None


def merge_metrics(sources: Iterable[Mapping[str, LoggedValue]]) -> dict[str, LoggedValue]:
    """Return each metric from the first source that has it, up to `MAX_METRICS` metrics."""
    merged: dict[str, LoggedValue] = {}
    for source in sources:
        for name, logged in source.items():
            merged.setdefault(name, logged)
    return dict(itertools.islice(merged.items(), MAX_METRICS))


class NodeProgress(Record, frozen=True):
    """The progress of a node's lowest rank, and the metrics of all its ranks (restart mode).

    None means unknown.
    """

    step: int | None = None  # The number of steps that `reknit.State` has counted.
    step_seconds: float | None = None  # The recent mean duration of a step.
    snapshot_step: int | None = None  # The step of the latest snapshot in memory.
    collective_rate: float | None = None  # The recent number of collectives per second.
    metrics: dict[str, LoggedValue] = {}


# Whether a node could restart its workers without importing the script's packages again.
StandbyStatus = Literal["off", "preparing", "ready"]


class NodeHeartbeat(Heartbeat, frozen=True, tag="node"):
    """The heartbeat of a node's agent, with the node's health and resource usage."""

    node: str
    # Maps each worker to its kernel process state, such as `R` or `T`.
    workers: dict[str, str] = {}
    # The machine's load average over one minute.
    load: float = 0.0
    # Bytes available to the workers, given the machine, cgroup and configured limits.
    memory_free: int = 0
    # Free bytes on the disk that holds the logs, or None if unknown.
    disk_free: int | None = None
    # Why the node cannot write to its state directory.
    state_directory_problem: str | None = None
    # Linux pressure stall information for `memory` and `io`. Each value is the fraction (0 to 1) of
    # the last ten seconds in which all tasks were stalled on that resource.
    pressure: dict[str, float] = {}
    # Nodes that do not respond to this node's gossip probes.
    silent: tuple[str, ...] = ()
    # Most probes fail, so the fault is probably local and the node reports no other nodes.
    isolated: bool = False
    # Digest of the set of nodes that this node considers alive.
    view: int = 0
    # Round-trip time to each probed node, in milliseconds.
    rtt: dict[str, float] = {}
    # Resident memory of the agent process, in bytes.
    rss: int = 0
    # CPU time that the agent process has used.
    cpu_seconds: float = 0.0
    # Step count of the latest state snapshot in the node's memory, or -1 if there is none.
    copied: int = -1
    # Memory used by state snapshots.
    copied_bytes: int = 0
    # Restart mode: the generation and the number of each rank whose snapshot or replica the node
    # holds.
    snapshot_parts: tuple[tuple[int, int], ...] = ()
    # Restart mode: where the agent serves those parts.
    snapshot_address: str | None = None
    # Restart mode: ranks have no broker connection, so the agent reports them.
    ranks: tuple[WorkerHeartbeat, ...] = ()
    standbys: StandbyStatus = "off"
    # Restart mode, while ranks are running.
    progress: NodeProgress | None = None


class ServerHeartbeat(Heartbeat, frozen=True, tag="server"):
    """The heartbeat of a reduction server. The totals count from the start of its process."""

    server: str
    address: str
    draining: bool = False
    # The number of connected workers.
    workers: int = 0
    # The number of all-reduces for which it has added its share.
    rounds: int = 0
    chunks: int = 0
    received_bytes: int = 0
    failed_rounds: int = 0
    # The number of connections that were closed because of an invalid or stale frame.
    rejected: int = 0
