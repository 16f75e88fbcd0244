"""The agent's reducer, `decide(state, input) -> AgentDecision(state, actions)`.

It reads no clock and performs no I/O.
"""

from __future__ import annotations

import signal
from dataclasses import replace
from typing import assert_never

from reknit._utils.errors import MISSING_NODES_EXIT_CODE
from reknit.events import (
    AgentJoined,
    AgentLeft,
    DrainRequested,
    Event,
    JobFinished,
    JobRestartRequested,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    LeaseLoopChanged,
    NodeQuarantined,
    ProcessStateChanged,
    TargetsSet,
    WorkerFailed,
    WorkerFinished,
    WorkerLeaving,
    WorkerRefused,
    WorkerRegistered,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.job.run.retries import shows_resume

from . import exits, health, membership, ranks, registration, resize, saving, shutdown
from .actions import Action, Fork, Post, PrintMessage
from .devices import lease_device
from .frozen_process import StallReport, StallState, update_stall
from .inputs import (
    Blocked,
    Dying,
    EventReceived,
    Exited,
    Forked,
    ForkFailed,
    HealthChecked,
    Input,
    Preloaded,
    RankConnecting,
    Registered,
    RegistrationSent,
    RestartRequested,
    SaveEnded,
    Signaled,
    SnapshotsChanged,
    StandbysChecked,
    StartupCompleted,
    Ticked,
)
from .state import AgentDecision, AgentState
from .worker_record import WorkerRecord

_SIGNAL_REASON = "requested by a signal"
"""The reason that is recorded when a node leaves the job because its agent received a signal."""
_DUPLICATE_SIGNAL_SECONDS = 2.0
"""Seconds during which a second SIGINT is treated as a duplicate: Slurm and the launcher may
both send one.
"""


def decide(state: AgentState, trigger: Input) -> AgentDecision:
    """Apply one input to the agent's state, and return the new state and the actions to perform.

    The input's handler runs first. A fixed sequence of rules then performs whatever is due in the
    new state, such as a fork or the agent's exit, so that no handler has to check for that.
    """
    if state.phase == "ended":
        return AgentDecision(state)
    decision = _dispatch(state, trigger)
    if isinstance(trigger, RegistrationSent):
        return decision  # No rule may publish an event ahead of the node's `node.joined`.
    # The rules that schedule forks precede `_fork_due`, so that a process starts in this decision.
    # `exit_if_idle` is last, because a fork or a save keeps the agent running.
    for rule in (
        _reconcile_resize,
        ranks.reconcile,
        _reconcile_resize,  # The node may just have announced its processes, or stopped its ranks.
        health.reconcile,
        membership.advance_replacements,
        membership.expire_quarantine,
        _fork_due,
        saving.reconcile,
        shutdown.exit_if_idle,
    ):
        if decision.state.phase != "ended":
            decision = decision.chain(rule, trigger.now)
    return decision


def _reconcile_resize(state: AgentState, now: float) -> AgentDecision:
    # `resize` holds back events until their plan is ready, and then passes them to `_on_event`.
    return resize.reconcile(state, now, _on_event)


def _dispatch(state: AgentState, trigger: Input) -> AgentDecision:  # noqa: C901, PLR0912 - There is one case for each input.
    match trigger:
        case Dying():
            decision = exits.on_dying(state, trigger)
        case Exited() if state.training_mode == "restart":
            decision = ranks.on_exit(state, trigger)
        case Exited():
            decision = exits.on_exit(state, trigger)
        case RestartRequested():
            decision = ranks.on_restart_requested(state, trigger)
        case RankConnecting():
            decision = ranks.on_connecting(state, trigger)
        case Blocked():
            decision = ranks.on_blocked(state, trigger)
        case HealthChecked():
            decision = health.on_checked(state, trigger)
        case Preloaded():
            decision = ranks.on_preloaded(state, trigger.now)
        case SnapshotsChanged():
            decision = saving.on_snapshots_changed(state, trigger)
        case SaveEnded():
            decision = saving.on_save_ended(state)
        case EventReceived():
            decision = _receive_event(state, trigger)
        case StandbysChecked():
            decision = resize.on_standbys_checked(state, trigger)
        case Ticked():
            decision = _on_tick(state, trigger)
        case Forked():
            decision = _on_forked(state, trigger)
        case ForkFailed():
            decision = exits.on_fork_failed(state, trigger)
        case Signaled():
            decision = _on_signal(state, trigger)
        case RegistrationSent():
            decision = registration.on_sent(state, trigger)
        case Registered():
            decision = registration.on_registered(state, trigger)
        case StartupCompleted():
            if state.phase == "starting":
                state = replace(state, phase="running")
            decision = AgentDecision(state)
        case _:
            assert_never(trigger)
    return decision


def _receive_event(state: AgentState, trigger: EventReceived) -> AgentDecision:
    """Record an event's facts immediately, and then act on it now or after a resize is prepared.

    `resize` may postpone a drain request or a new worker count. `_reconcile_resize` then passes it
    to `_on_event` in a later decision.
    """
    state = saving.note_event(state, trigger.event)
    state = health.note_event(state, trigger.event)
    if shows_resume(trigger.event, state.run):
        state = state.with_restart(known_to_resume=True)
    return resize.on_event(state, trigger, handle=_on_event)


def _on_event(state: AgentState, trigger: EventReceived) -> AgentDecision:  # noqa: PLR0911 - One return per event type.
    """Handle an event from the event log, which the agent also replays at startup.

    An event from before this agent's `node.joined` usually concerns a previous agent, and is
    ignored. The event types that are named here are the exceptions. A replayed stop request counts
    only if this run had already been submitted. A replayed failure of a rank affects only the
    incarnation that it names.
    """
    is_since_joining = trigger.seq > state.joined_seq
    match trigger.event:
        case JobSubmitted(run=state.run):
            return AgentDecision(replace(state, submitted=True))
        case JobFinished(run=state.run) as event if state.phase != "failing":
            # In the phase "failing", an earlier `JobFinished` has already started the shutdown.
            return shutdown.finish(state, event, trigger.now)
        case WorldChanged(mode="restart") as event:
            return ranks.on_world(state, event, trigger.now)
        case WorkerFailed() as event if _is_from_rank(event):
            return ranks.on_failure(state, event, trigger.now)
        case WorldChanged() as event:
            return membership.on_world(state, event, trigger.now)
        case TargetsSet() as event:
            return membership.on_targets(state, event, trigger.now)
        case NodeQuarantined() as event:
            return membership.on_quarantined(state, event, trigger.broker_clock_offset, trigger.now)
        case JobStopRequested() as event if state.submitted or is_since_joining:
            return _stop(state, event, trigger.now)
        case event if is_since_joining:
            return _on_event_since_joining(state, event, trigger.now)
    return AgentDecision(state)


def _is_from_rank(event: WorkerFailed) -> bool:
    """Return whether a failure occurred in restart mode. A ring worker has no rank."""
    return event.rank >= 0


def _on_event_since_joining(state: AgentState, event: Event, now: float) -> AgentDecision:  # noqa: PLR0911 - One return per event type.
    match event:
        case DrainRequested(target=target, reason=reason, replace=needs_replacement):
            return _drain(state, target, reason, now, needs_replacement=needs_replacement)
        case JobScaled():
            # Apply the next target even if it is unchanged, so that workers drained since then are
            # replaced.
            return AgentDecision(replace(state, target_workers=None))
        case WorkerRegistered():
            return membership.on_registered(state, event)
        case LeaseLoopChanged():
            return membership.on_leasing(state, event)
        case WorkerRefused():
            return membership.on_refused(state, event, now)
        case WorkerUnreachable(lost=True):
            return membership.on_declared_lost(state, event, now)
        case AgentLeft(node=state.node, lost=True) if state.training_mode != "ring":
            # The job considers this node lost. Announcing new processes shows that it is back.
            return ranks.replace_idle_processes(state, now)
        case JobRestartRequested(run=state.run) if state.training_mode != "ring":
            # The idle processes may have preloaded outdated packages.
            return ranks.replace_idle_processes(state, now)
        case WorkerFailed() | WorkerFinished() | WorkerLeaving() if state.training_mode == "ring":
            return _on_worker_event(state, event)
        case AgentJoined(node=state.node, run=state.run):
            return _leave_if_superseded(state, event, now)
    return AgentDecision(state)


def _leave_if_superseded(state: AgentState, event: AgentJoined, now: float) -> AgentDecision:
    if event.host == state.config.host and event.pid == state.config.pid:
        return AgentDecision(state)
    reason = f"another agent (pid {event.pid} on {event.host}) has taken the name {state.node}"
    return shutdown.leave_immediately(replace(state, root_cause=reason), now, reason, code=1)


def _on_worker_event(
    state: AgentState, event: WorkerFailed | WorkerFinished | WorkerLeaving
) -> AgentDecision:
    if isinstance(event, WorkerFinished) and not event.interrupted:
        state = replace(state, has_loop_ended=True)
    record = state.record(event.worker)
    if record is None or event.incarnation < record.incarnation:
        return AgentDecision(state)
    match event:
        case WorkerFailed(error=error, step=step):
            record = replace(record, error=error, step=max(record.step, step))
        case WorkerFinished(step=step):
            record = replace(record, step=max(record.step, step)).with_participation(finished=True)
        case WorkerLeaving():
            record = record.with_participation(leaving=True)
    return AgentDecision(state.with_record(record))


def _stop(state: AgentState, request: JobStopRequested, now: float) -> AgentDecision:
    reason = "the run was stopped"
    if request.reason:
        reason += f": {request.reason}"
    if request.missing_nodes:
        state = replace(state, exit_code=MISSING_NODES_EXIT_CODE)
    if request.at_once:
        return shutdown.leave_immediately(saving.discard(state), now, reason, state.exit_code)
    return shutdown.leave(state, now, reason)


def _drain(
    state: AgentState, target: str, detail: str, now: float, *, needs_replacement: bool
) -> AgentDecision:
    """Handle a drain request, whose `target` is a node name or a worker ID."""
    reason = f"drained: {detail}" if detail else "drained"
    if target == state.node:
        if state.phase == "draining" and state.exit_reason == _SIGNAL_REASON:
            # The signal arrived before the drain request that explains it.
            return AgentDecision(replace(state, exit_reason=reason))
        return shutdown.leave(state, now, reason)

    record = state.record(target)
    if record is None:
        return AgentDecision(state)
    if needs_replacement:
        if state.training_mode == "ring":
            return membership.start_replacement(state, record, now, detail or "on request")
        return ranks.restart(state, now, f"replacement of {target} was requested")

    record = replace(record, wanted=False)
    decision = shutdown.request_exit(
        state.with_record(record), record, now, state.config.grace, reason
    )
    return decision.preceded_by(PrintMessage(f"{target} is leaving: {reason}"))


def _on_signal(state: AgentState, trigger: Signaled) -> AgentDecision:
    """Drain the node on the first stop signal, and exit without saving on a later SIGINT."""
    if state.stop_signal_count == 0:
        state = replace(state, signaled_at=trigger.now, stop_signal=trigger.number)
    elif (
        trigger.number != signal.SIGINT
        or trigger.now < state.signaled_at + _DUPLICATE_SIGNAL_SECONDS
    ):
        return AgentDecision(state)
    state = replace(state, stop_signal_count=state.stop_signal_count + 1)
    if state.stop_signal_count > 1:
        state = saving.discard(state)
        return shutdown.leave_immediately(
            state, trigger.now, "received SIGINT while stopping", 128 + trigger.number
        )
    return shutdown.leave(state, trigger.now, _SIGNAL_REASON)


def _on_forked(state: AgentState, trigger: Forked) -> AgentDecision:
    """Record a new process, and stop it if its exit was requested during the fork."""
    record = state.record(trigger.worker)
    if record is None:
        return AgentDecision(state)

    # An exit request during the fork could only store its reason. The request is repeated below.
    stop_reason = record.stop_reason or state.exit_reason
    record = replace(
        record,
        phase="alive",
        incarnation=trigger.incarnation,
        pid=trigger.pid,
        forked_at=trigger.now,
        fork_count=record.fork_count + 1,
        error=None,
        stop_reason=None,
        result=None,
        address=trigger.address,
        rank=None,
    ).with_participation(dying=False)
    decision = AgentDecision(state.with_record(record)).then(registration.started(state, record))
    if state.skip_grace:
        return decision.chain(shutdown.kill, record, trigger.now, state.exit_reason)
    if not state.should_run(record):
        return decision.chain(
            shutdown.request_exit, record, trigger.now, state.config.grace, stop_reason
        )
    return decision


def _on_tick(state: AgentState, trigger: Ticked) -> AgentDecision:
    decision = AgentDecision(state)
    for record in state.records:
        sample = trigger.samples.get(record.worker)
        if sample is None or not record.has_process:
            continue
        stall, notice = update_stall(record.stall, sample, trigger.now)
        if stall != record.stall:
            decision = decision.with_record(replace(record, stall=stall))
        if notice is not None:
            decision = decision.then(*_report_stuck(state.node, record, notice, trigger.now))

    decision = decision.chain(membership.replace_evicted, trigger.now)
    decision = decision.chain(shutdown.enforce_deadlines, trigger.now)
    return decision.chain(shutdown.leave_if_stalled, trigger)


def _report_stuck(
    node: str, record: WorkerRecord, notice: StallReport, now: float
) -> tuple[Action, ...]:
    event = ProcessStateChanged(
        worker=record.worker,
        incarnation=record.incarnation,
        node=node,
        state=notice.state,
        seconds=notice.seconds,
    )
    state_letter = notice.state[0]  # For example, the kernel's "T" in "T stopped".
    message_id = f"stuck/{record.worker}/{record.incarnation}/{state_letter}/{int(now * 1000)}"
    message = PrintMessage(
        f"{record.worker} (pid {record.pid}): {notice.state}, {notice.seconds:.1f} s"
    )
    return Post(event, message_id), message


def _fork_due(state: AgentState, now: float) -> AgentDecision:
    """Fork each worker whose backoff has elapsed."""
    if state.phase != "running" or membership.quarantine_blocks_forks(state):
        return AgentDecision(state)
    decision = AgentDecision(state)
    for record in state.records:
        if record.phase == "waiting" and record.fork_at <= now:
            device = lease_device(decision.state.records, record.worker)
            forking = replace(
                record,
                phase="forking",
                device=device,
                respawn=False,
                stop_reason=None,
                stall=StallState(),
            )
            fork = Fork(
                record.worker,
                record.fork_count,
                record.incarnation,
                device,
                low_priority=state.is_ring_training,
            )
            decision = decision.with_record(forking).then(fork)
    return decision
