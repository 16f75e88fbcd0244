"""The state of the agent's reducer, and the decision that pairs a new state with actions.

All values are immutable. Times are seconds on the agent's monotonic clock. A *standby* is a process
that imports the script's packages in advance, and later becomes a worker.
"""

from __future__ import annotations

import dataclasses
import signal
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Concatenate, Literal, ParamSpec

from reknit import events
from reknit.events.node import NEVER_CHECKED

from .actions import Action
from .inputs import EventReceived
from .worker_record import WorkerPhase, WorkerRecord

_P = ParamSpec("_P")

NO_ATTEMPT = 0
"""A generation that precedes those of all attempts."""

AgentPhase = Literal["starting", "running", "draining", "finishing", "failing", "ended"]
"""The lifecycle phase of the agent.

`starting`: reading the event log. `draining`: the node is leaving. `finishing`: the run completed,
and scripts may run to their end. `failing`: the run failed.
"""


@dataclass(frozen=True, slots=True)
class Resize:
    """The node's preparations for a planned resize in restart mode. See `resize.py`.

    Attributes:
        held_events: The events that would resize this node, which wait for the plan.
        held_until: When the held events are handled even if the plan is not ready.
        plan: The latest plan, if it includes this node.
        stage: The progress of the standbys. It is meaningful only if `plan` is set.
        deadline: When the node stops waiting for its standbys.
        is_joining: Whether the node had no ranks when the plan arrived.
    """

    held_events: tuple[EventReceived, ...] = ()
    held_until: float = 0.0
    plan: events.ResizePlanned | None = None
    stage: Literal["importing", "imported", "reported"] = "importing"
    deadline: float = 0.0
    is_joining: bool = False


@dataclass(frozen=True, slots=True)
class Health:
    """The state of the node's health check in restart mode. See `health.py`.

    A check is identified by the generation of the latest attempt (launch of all ranks). If this
    node causes the failure of attempt 5, it must pass a check with a generation of at least 5.

    Attributes:
        latest_attempt: The generation of the job's latest attempt, even if this node is not in it.
        required_generation: The latest attempt whose failure this node has caused.
        passed_generation: The generation of the last successful check. The initial -1 makes the
            first check due.
        running_generation: The generation of the check that is running.
        retry_at: When the check is repeated, if the latest one has failed.
    """

    latest_attempt: int = 0
    required_generation: int = 0
    passed_generation: int = NEVER_CHECKED
    running_generation: int | None = None
    retry_at: float | None = None

    def is_due(self, now: float) -> bool:
        """Return whether a new check should start."""
        if self.running_generation is not None:
            return False
        if self.retry_at is not None:
            return now >= self.retry_at
        return self.passed_generation < self.required_generation


@dataclass(frozen=True, slots=True)
class Saving:
    """What an agent knows about the snapshot that must be saved before it exits.

    See `saving.py`.

    Attributes:
        may_be_unsaved: The snapshots may have changed since the latest `SaveSnapshot`.
        is_running: A `SaveSnapshot` action is in progress.
        is_discarded: The agent exits without saving.
        ranks_are_saving: The workers are writing a checkpoint, so the agent does not start one.
        after_failure: A rank has made the run fail, so the snapshot may contain the cause.
        resume_differed: A resume check of this run has found a difference.
        was_excluded_from_attempt: The latest attempt was started without this node. `health.py`
            also reads this flag, because such a node cannot have caused the attempt to fail.
        checkpoint_seconds: The duration of the job's latest checkpoint.
        exiting_since: When the agent started to exit. The save's timeouts count from here.
    """

    may_be_unsaved: bool = False
    is_running: bool = False
    is_discarded: bool = False
    ranks_are_saving: bool = False
    after_failure: bool = False
    resume_differed: bool = False
    was_excluded_from_attempt: bool = False
    checkpoint_seconds: float | None = None
    exiting_since: float | None = None

    @property
    def delays_exit(self) -> bool:
        """Whether the agent must keep running, even if it has no workers left."""
        if self.is_discarded:
            return False
        return self.may_be_unsaved or self.is_running


@dataclass(frozen=True, slots=True)
class AgentConfig:
    """The settings of an agent, which never change.

    Attributes:
        grace: Seconds between SIGTERM and SIGKILL.
        evict_grace: Seconds that an evicted worker has to rejoin.
        host: Address of this agent, used to detect a second agent with the same node name.
        pid: PID of this agent.
        join_timeout: Seconds without a broker and without a step; 0 means no limit.
        node_rank: The value of `NodeReady.node_rank`.
        allow_remote: torch's unauthenticated connections may span hosts.
        unresponsive_timeout: Seconds for which a rank may be suspended.
        failure_grace: Replaces `grace` after a failure.
    """

    grace: float
    evict_grace: float
    host: str = ""
    pid: int = 0
    join_timeout: float = 0.0
    node_rank: int = -1
    allow_remote: bool = True
    unresponsive_timeout: float = 60.0
    failure_grace: float = 5.0


@dataclass(frozen=True, slots=True)
class RestartState:
    """The node's part in the attempts of restart mode. See `ranks.py`.

    The node announces its idle processes, starts them as the ranks of an attempt, and later stops
    them. `attempt_generation` then returns to `NO_ATTEMPT`. `are_ranks_stopping`, `attempt_failed`
    and `has_untrusted_links` keep their values until the next attempt starts.

    Attributes:
        announced_members: The processes in the latest `node.ready`.
        announcement_count: The number of those events, which makes their message IDs unique.
        attempt_generation: Generation of the attempt that this node takes part in.
        are_ranks_stopping: The ranks of that attempt have been asked to stop.
        attempt_failed: A rank or a node of that attempt has failed.
        has_untrusted_links: That attempt spans hosts, although `allow_remote` is not set.
        is_job_running: Whether the latest membership has the status `running`.
        depends_on_rank: Whether the standbys may have read their rank or the world size.
        known_to_resume: Whether the script continues its work after a restart.
        exits: The exits of this node's ranks in the latest attempt, for a new event log.
    """

    announced_members: tuple[events.Member, ...] = ()
    announcement_count: int = 0
    attempt_generation: int = NO_ATTEMPT
    are_ranks_stopping: bool = False
    attempt_failed: bool = False
    has_untrusted_links: bool = False
    is_job_running: bool = False
    depends_on_rank: bool = False
    known_to_resume: bool = False
    exits: tuple[events.WorkerExited, ...] = ()


@dataclass(frozen=True, slots=True)
class AgentState:
    """The state of the agent's reducer: the status of the node and of each local worker.

    A worker is *living* if `WorkerRecord.has_process` is true. Unlike the phase `alive`, this
    includes a process that is being forked or stopped.

    Attributes:
        node: Name of the node.
        job: Name of the job.
        run: Unique ID of the run.
        records: The node's workers, ordered by index.
        joined_seq: Sequence number of this agent's `node.joined` event. Until that is published, it
            is 0, which precedes all events.
        submitted: Whether the run's submission has been read from the event log.
        is_ring_training: Ring mode: whether the latest membership has the status `running`.
        quarantined_until: When the node's quarantine ends.
        target_workers: The latest worker count that was set for this node.
        target_reason: Why that count was set.
        exit_reason: Why the node is draining, or how the run ended.
        exit_code: The agent's exit code so far.
        root_cause: The first failure, for the agent's final message.
        skip_grace: Whether workers are killed without a grace period.
        stop_signal_count: Number of stop signals received.
        signaled_at: Monotonic time of the first stop signal.
        linger_until: Monotonic time until which an agent without workers waits for the run to end.
        stop_signal: The signal with which ranks are asked to stop.
        has_loop_ended: Whether any worker of the ring has completed its training loop.
        ring_step: The number of committed steps at the latest tick without a broker.
        stalled_since: Since when there has been neither a broker nor a step.
        health: None without `--health-check`.
    """

    node: str
    job: str
    run: str
    config: AgentConfig
    records: tuple[WorkerRecord, ...]
    phase: AgentPhase = "starting"
    joined_seq: int = 0
    submitted: bool = False
    is_ring_training: bool = False
    quarantined_until: float | None = None
    target_workers: int | None = None
    target_reason: str | None = None
    training_mode: events.Mode = "ring"

    # These fields describe the agent's exit. See `shutdown.py`.
    exit_reason: str = ""
    exit_code: int = 0
    root_cause: str | None = None
    skip_grace: bool = False
    stop_signal_count: int = 0
    signaled_at: float = 0.0
    linger_until: float | None = None
    stop_signal: int = signal.SIGTERM
    saving: Saving = Saving()
    has_loop_ended: bool = False

    # These fields limit how long a ring waits for the broker. See `shutdown.leave_if_stalled`.
    ring_step: int = 0
    stalled_since: float | None = None

    # The remaining fields are only used in restart mode. See `ranks.py`.
    restart: RestartState = RestartState()
    resize: Resize = Resize()
    health: Health | None = None

    @property
    def can_stop_gracefully(self) -> bool:
        """Whether neither the run nor, in restart mode, the latest attempt has failed."""
        return not self.restart.attempt_failed and self.phase != "failing"

    @property
    def is_exiting(self) -> bool:
        """Whether the node is leaving the job, or the run is over."""
        return self.phase not in {"starting", "running"}

    @property
    def has_failed(self) -> bool:
        """Whether the agent's exit code reports a failure, as opposed to a signal or a timeout."""
        return self.exit_code == 1

    @property
    def is_run_over(self) -> bool:
        """Whether the agent is exiting because the run has completed or failed."""
        return self.phase in {"finishing", "failing"}

    @property
    def in_attempt(self) -> bool:
        """Whether this node takes part in an attempt, whose ranks may already be stopping."""
        return self.restart.attempt_generation != NO_ATTEMPT

    @property
    def are_ranks_running(self) -> bool:
        """Whether this node has started its ranks, and has not requested their exit."""
        return self.in_attempt and not self.restart.are_ranks_stopping

    @property
    def is_spare(self) -> bool:
        """Whether the job is training without this node. It is always False in ring mode."""
        return self.restart.is_job_running and not self.in_attempt

    @property
    def is_health_check_failing(self) -> bool:
        """Whether the latest health check has failed."""
        return self.health is not None and self.health.retry_at is not None

    @property
    def wanted_records(self) -> list[WorkerRecord]:
        """The workers that have been neither drained nor removed by a scale-down."""
        return [record for record in self.records if record.wanted]

    @property
    def living_records(self) -> list[WorkerRecord]:
        """The workers that have a process, or whose process is being forked."""
        return [record for record in self.records if record.has_process]

    @property
    def living_ranks(self) -> list[WorkerRecord]:
        """The workers whose current process was started as a rank."""
        return [record for record in self.living_records if record.rank is not None]

    def should_run(self, record: WorkerRecord) -> bool:
        """Return whether a worker should have a process."""
        return self.phase == "running" and record.wanted

    def record(self, worker: str) -> WorkerRecord | None:
        """Return the record of a worker, or None if the worker is not on this node."""
        return next((record for record in self.records if record.worker == worker), None)

    def living_record(self, worker: str, *, pid: int | None = None) -> WorkerRecord | None:
        """Return a worker's record if it has a process, which must have `pid` if that is given."""
        record = self.record(worker)
        if record is None or not record.has_process:
            return None
        if pid is not None and record.pid != pid:
            return None
        return record

    def record_in_phase(self, worker: str, phase: WorkerPhase) -> WorkerRecord | None:
        """Return a worker's record if the worker is in the given phase."""
        record = self.record(worker)
        if record is None or record.phase != phase:
            return None
        return record

    def with_record(self, record: WorkerRecord) -> AgentState:
        """Return a copy of the state in which a worker's record is replaced, or added if new."""
        records = {existing.worker: existing for existing in self.records}
        records[record.worker] = record
        return dataclasses.replace(self, records=tuple(records.values()))

    def with_restart(self, **changes: Any) -> AgentState:
        """Return a copy in which fields of `restart` are replaced."""
        return dataclasses.replace(self, restart=dataclasses.replace(self.restart, **changes))

    def with_root_cause(self, description: str) -> AgentState:
        """Return the state with a failure as its root cause, unless it has an earlier one."""
        if self.root_cause is not None:
            return self
        return dataclasses.replace(self, root_cause=description)


def _worker_id(node: str, index: int) -> str:
    """Return the ID of the worker with the given index on a node."""
    return f"{node}-{index}"


def initial_state(node: str, job: str, run: str, nproc: int, config: AgentConfig) -> AgentState:
    """Return the initial state of an agent's reducer."""
    records = tuple(WorkerRecord(_worker_id(node, i)) for i in range(nproc))
    return AgentState(node, job, run, config, records, target_workers=nproc)


def add_worker(state: AgentState, now: float) -> tuple[AgentState, str]:
    """Schedule the start of an additional worker, and return the new state and the worker's ID.

    The ID of a drained or removed worker is reused, unless the job has rejected that worker.
    """
    for record in state.records:
        if record.wanted or record.refusal_reason:
            continue
        if record.has_process:
            # The previous process is still exiting. The new one is forked after that.
            reused = dataclasses.replace(record, wanted=True, respawn=True)
        else:
            reused = WorkerRecord(
                record.worker,
                fork_at=now,
                fork_count=record.fork_count,
                incarnation=record.incarnation,
                ever_registered=record.ever_registered,
            )
        return state.with_record(reused), record.worker

    new = WorkerRecord(_worker_id(state.node, len(state.records)), fork_at=now)
    return dataclasses.replace(state, records=(*state.records, new)), new.worker


def next_incarnation(wall_ms: int, fork_count: int, last: int) -> int:
    """Return the incarnation number for a new worker process, which increases with every restart.

    The wall clock keeps the numbers increasing across restarts of the agent. The low 8 bits
    distinguish forks in the same millisecond, and `last + 1` covers a clock that was set back.
    """
    return max((wall_ms << 8) | (fork_count & 255), last + 1)


@dataclass(frozen=True, slots=True)
class AgentDecision:
    """The result of the agent's reducer: the next state and the actions to perform."""

    state: AgentState
    actions: tuple[Action, ...] = ()

    def then(self, *actions: Action) -> AgentDecision:
        """Return a copy of this decision with actions appended."""
        return AgentDecision(self.state, self.actions + actions)

    def preceded_by(self, action: Action) -> AgentDecision:
        """Return a copy of this decision with an action prepended."""
        return AgentDecision(self.state, (action, *self.actions))

    def with_record(self, record: WorkerRecord) -> AgentDecision:
        """Return a copy of this decision in which one worker's record is replaced."""
        return AgentDecision(self.state.with_record(record), self.actions)

    def chain(
        self,
        rule: Callable[Concatenate[AgentState, _P], AgentDecision],
        /,
        *args: _P.args,
        **kwargs: _P.kwargs,
    ) -> AgentDecision:
        """Apply a further rule to this decision's state, and append the rule's actions."""
        following = rule(self.state, *args, **kwargs)
        return AgentDecision(following.state, self.actions + following.actions)
