"""The agent's immutable record of one worker. Times are seconds on the agent's monotonic clock."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass, field
from typing import Any, Literal

from reknit import events

from .frozen_process import StallState

NO_STEP = -1
"""A step that precedes all real ones. Events use the same value."""


WorkerPhase = Literal["waiting", "forking", "alive", "ending", "killed", "empty"]
"""The lifecycle phase of a worker process.

A process passes through these phases in order, but can skip some:

* `waiting`: It will be forked at `fork_at`.
* `forking`: The fork was requested.
* `alive`: It is running.
* `ending`: Its exit was requested, and it is killed at `deadline`.
* `killed`: It was sent SIGKILL, and is abandoned if it does not exit.

After the exit, the worker is `waiting` for its next process, or `empty` if none is scheduled.
"""


@dataclass(frozen=True, slots=True)
class ProcessParticipation:
    """The part that a worker's current process has in the job. A restart resets all fields.

    A ring worker registers, and then receives a role. An eviction clears the role and sets
    `evicted_at` until the worker rejoins. A rank receives its role without registering. The
    remaining flags record separate events, so they can occur in any combination.

    Attributes:
        registered: Whether the current process has requested admission.
        role: The process's role in the latest membership, or None if it is not a member.
        evicted_at: Monotonic time at which the running process was evicted.
        leasing: Whether the process works on leased shards, which other workers retry if it fails.
        finished: Whether the process left the training loop after applying the last step.
        leaving: Whether the process is leaving gracefully.
        dying: Whether the process is terminating, but its exit status is not available yet.
    """

    registered: bool = False
    role: Literal["active", "spare"] | None = None
    evicted_at: float | None = None
    leasing: bool = False
    finished: bool = False
    leaving: bool = False
    dying: bool = False

    @property
    def is_member(self) -> bool:
        """Whether the process is in the latest membership."""
        return self.role is not None


@dataclass(frozen=True, slots=True)
class WorkerRecord:
    """The agent's bookkeeping for one worker, which persists across restarts of its process.

    Attributes:
        worker: The worker ID, `<node>-<index>`.
        wanted: False after this worker was drained or removed by a scale-down.
        fork_count: Number of processes forked so far.
        ever_registered: Whether any process with this ID has requested admission.
        step: Latest reported step, or `NO_STEP`.
        successor: The worker that replaces this one. This worker leaves once the successor is a
            member.
        refusal_reason: Why the job rejected this worker.
        stderr_tail: The last stderr lines of the latest failure.
        log_path: Path of the worker's log file.
        fork_at: Monotonic time of the next fork, in phase `waiting`.
        deadline: Monotonic time of the next escalation, in phases `forking` and `ending`.
        killed_at: Monotonic time of the SIGKILL, in phase `killed`.
        incarnation: Incarnation of the current or most recent process.
        pid: PID of the current or most recent process.
        device: The device index that the process leases until it exits.
        forked_at: Monotonic time of the latest fork.
        stall: How long the process has not been running.
        error: One-line summary of the exception that the script raised.
        stop_reason: Why the agent is stopping the process.
        respawn: Whether to start a new process after the agent has killed this one.
        result: Outcome of the most recent process.
        address: The ``host:port`` that is reserved for a rank process. Ring mode leaves it empty.
        rank: The rank that the process was started with; None while it is idle.
        rank_error: Why the agent killed the rank, if that counts as its failure.
    """

    # The worker, across all of its processes.
    worker: str
    phase: WorkerPhase = "waiting"
    wanted: bool = True
    fork_count: int = 0
    consecutive_failures: int = 0
    ever_registered: bool = False
    step: int = NO_STEP
    successor: str | None = None
    refusal_reason: str | None = None
    stderr_tail: str = ""
    log_path: str | None = None

    # Each of these times is valid only in certain phases.
    fork_at: float = 0.0
    deadline: float = 0.0
    killed_at: float = 0.0

    # The current or most recent process.
    incarnation: int = 0
    pid: int = 0
    device: int = 0
    forked_at: float = 0.0
    participation: ProcessParticipation = ProcessParticipation()
    stall: StallState = field(default_factory=StallState)
    error: str | None = None
    stop_reason: str | None = None
    respawn: bool = False
    result: Literal["ok", "failed"] | None = None

    # The same process in restart mode.
    address: str = ""
    rank: int | None = None
    rank_error: events.RankError | None = None

    def with_participation(self, **changes: Any) -> WorkerRecord:
        """Return a copy in which fields of `participation` are replaced."""
        return dataclasses.replace(
            self, participation=dataclasses.replace(self.participation, **changes)
        )

    @property
    def has_process(self) -> bool:
        """Whether the worker has a process, or one is being forked."""
        return self.phase in {"forking", "alive", "ending", "killed"}

    @property
    def is_living_or_scheduled(self) -> bool:
        """Whether the worker has a process or is scheduled to get one."""
        return self.phase != "empty"

    @property
    def is_departing(self) -> bool:
        """Whether the process has finished training or is leaving gracefully."""
        return self.participation.finished or self.participation.leaving
