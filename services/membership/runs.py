"""Opens and ends the runs of a job, and recovers a run after the broker has lost its event log.

Normally, a launcher publishes `RunRequested`, and the service opens the run with `JobSubmitted`.
If a competing run wins before the open run has started, the service *withdraws* the open run: the
run ends, but its nodes may join another one.

A *term* is the number with which a run claims the job's checkpoint directory. A higher term fences
the runs of all lower terms. Suppose that run A has term 3 when the broker's node is replaced, so
that the event log is empty. The surviving nodes publish `RunRemembered` with their copy of A's
submission and membership. The result depends on what the replacement node has done by then:

* It has opened no run. The service *continues* A: it submits A again, with term 4, and publishes
  A's requests and its *inherited* membership again.
* It has opened run B with term 4, but no worker has started. The service withdraws B, and continues
  A with term 5.
* The workers of B have started, and may have written checkpoints. The service *refuses* A.
* B has term 5 or higher, or is itself a continued run. Another run may then have trained without
  a record in this log, so the service also refuses A.

No other process publishes `job.submitted` or `job.finished`. See docs/design/membership.md.
"""

from __future__ import annotations

from typing import Literal

from msgspec.structs import replace

from reknit.bus.reducer_types import Publication
from reknit.events import (
    AgentJoined,
    CheckpointRequested,
    Continuation,
    Event,
    HostLoss,
    HostsListed,
    JobFinished,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    LeaseLoopChanged,
    NodeJudged,
    NodeQuarantined,
    RunEndRequested,
    RunRefused,
    RunRemembered,
    RunRequested,
    WorldChanged,
)
from reknit.events.job import GENERATIONS_PER_LOG
from reknit.job.run.failover import trains_without_host
from reknit.job.run.lifecycle import REPLACED, generation_of

from .publications import publication
from .state import LogState, MembershipState

# A waiting launcher repeats its request for a run, so an older request (in seconds) is abandoned.
REQUEST_LIFETIME = 15.0
_MAX_HOST_LOSSES = 32


def apply(state: MembershipState[LogState], event: Event, at: float) -> bool:
    """Record an event that the log state already includes, and return whether it is relevant."""
    runs, log_state = state.runs, state.log_state
    match event:
        case RunRequested():
            # If a run was submitted since the launcher read the log, it must decide again.
            is_current = event.after == log_state.last_seq(JobSubmitted)
            if is_current and event.spec.run not in runs.decided:
                runs.requested_run, runs.requested_at = event.spec, at
        case AgentJoined(run=log_state.run) if log_state.open:
            # The request assumed that the open run was abandoned, which this join disproves.
            runs.requested_run = None
        case RunRemembered():
            run = event.spec.run
            runs.remembered[run] = max(runs.remembered.get(run, event), event, key=_recency)
        case RunEndRequested(run=log_state.run) if not runs.end_request:
            runs.end_request = event
        case RunRefused():
            runs.decided.add(event.run)
        case JobSubmitted():
            runs.decided.add(event.run)
            runs.requested_run = runs.end_request = None
            runs.standing_requests.clear()
        case WorldChanged(status="running") | LeaseLoopChanged() if event.run == log_state.run:
            if log_state.open:
                runs.last_started_run = event.run
        case JobScaled() | HostsListed() | JobStopRequested() | CheckpointRequested():
            runs.standing_requests.add(type(event))
        case _:
            return False
    return True


def propose(state: MembershipState[LogState]) -> list[Publication]:
    """Return the end of the current run, or the events that must precede any other decision."""
    runs, log_state = state.runs, state.log_state
    if log_state.open and (request := runs.end_request):
        withdrawn = request.superseded and _can_withdraw(state)
        outcome = "stopped" if withdrawn else request.outcome
        return _end(state, outcome, request.reason, withdrawn=withdrawn)
    if undecided := [memory for run, memory in runs.remembered.items() if run not in runs.decided]:
        return _continue_or_refuse(state, max(undecided, key=_recency))
    if runs.requested_run and state.local.broker_time - runs.requested_at < REQUEST_LIFETIME:
        return _submit(state, runs.requested_run, REPLACED)
    if log_state.open and (memory := runs.remembered.get(log_state.run)):
        return _restate(state, memory)
    return []


def _end(
    state: MembershipState[LogState],
    outcome: Literal["completed", "failed", "stopped"],
    reason: str,
    *,
    withdrawn: bool,
) -> list[Publication]:
    log_state = state.log_state
    end = JobFinished(log_state.run, outcome, reason, log_state.committed, withdrawn=withdrawn)
    return [publication(state, end)]


def _can_withdraw(state: MembershipState[LogState]) -> bool:
    """Return whether the open run has never started. A continued run may have, in the lost log."""
    log_state = state.log_state
    return not log_state.spec.continuation and state.runs.last_started_run != log_state.run


def _submit(state: MembershipState[LogState], spec: JobSubmitted, reason: str) -> list[Publication]:
    """Submit `spec`. If a run is open, only end it for `reason`; a later tick then submits."""
    log_state = state.log_state
    if log_state.open:
        return _end(state, "stopped", reason, withdrawn=_can_withdraw(state))
    last = log_state.last_seq(JobSubmitted)
    return [Publication(spec, f"{spec.run}/{last}", expect_last=last)]


def describe_join_timeout(seconds: float, awaited: str | None) -> str:
    """Return why a run ends after its wait for nodes has timed out."""
    return (
        f"timed out after {seconds:g} s waiting for {awaited}; requeue the job, or raise "
        "--rdzv-conf join_timeout"
    )


# --------------------------------------------------------------------------------- A lost event log


def _recency(memory: RunRemembered) -> tuple[int, int]:
    return memory.spec.term or 0, generation_of(memory)


def _continue_or_refuse(
    state: MembershipState[LogState], memory: RunRemembered
) -> list[Publication]:
    spec, current = memory.spec, state.log_state.spec
    current_term = current.term or 0
    has_missed_term = spec.term is not None and current_term > spec.term + 1
    if state.runs.last_started_run or has_missed_term or current.continuation:
        refusal = RunRefused(spec.run, f"run {current.run} has replaced run {spec.run}")
        return [Publication(refusal, f"refused/{spec.run}")]

    first_term = spec.continuation.first_term if spec.continuation else spec.term
    term = None if spec.term is None else max(spec.term, current_term) + 1
    earlier_logs = max(spec.generation_base, generation_of(memory)) // GENERATIONS_PER_LOG + 1
    continuation = Continuation(
        earlier_logs * GENERATIONS_PER_LOG,
        memory.checkpoint,
        first_term,
        suspect=memory.suspect,
        inherits_world=memory.world is not None,
        lost_node=memory.host,
        outage_seconds=memory.outage_seconds,
        host_losses=_host_losses(memory, term or 0, state.local.broker_time),
    )
    continued = replace(spec, term=term, continuation=continuation)
    return _submit(state, continued, f"other nodes continue run {spec.run}")


def _host_losses(memory: RunRemembered, term: int, now: float) -> tuple[HostLoss, ...]:
    spec = memory.spec
    earlier = spec.continuation.host_losses if spec.continuation else ()
    if not memory.host:
        return earlier
    seconds = 0.0 if trains_without_host(spec, memory.world, memory.host) else memory.outage_seconds
    loss = HostLoss(memory.host, term, now - memory.outage_seconds, seconds)
    return (*earlier, loss)[-_MAX_HOST_LOSSES:]


def _restate(state: MembershipState[LogState], memory: RunRemembered) -> list[Publication]:
    log_state, world = state.log_state, memory.world
    prefix = f"remembered/{log_state.run}"
    # A remembered size, for example, must not overwrite one that the user has requested since.
    publications = [
        Publication(request, f"{prefix}/{type(request).__name__}")
        for request in memory.requests
        if type(request) not in state.runs.standing_requests
    ]
    publications += [
        Publication(exclusion, f"{prefix}/exclusion-{number}/{exclusion.node}")
        for number, exclusion in enumerate(memory.exclusions)
        if _is_missing(state, exclusion)
    ]
    if world and world.generation > log_state.generation:
        last = log_state.last_seq(WorldChanged)
        publications.append(Publication(world, f"{prefix}/{world.generation}", expect_last=last))
    return publications


def _is_missing(state: MembershipState[LogState], exclusion: NodeQuarantined | NodeJudged) -> bool:
    """Return whether this log lacks a remembered exclusion of one of its nodes."""
    log_state = state.log_state
    if exclusion.node not in log_state.nodes:
        return False
    if isinstance(exclusion, NodeJudged):
        return exclusion.is_bad and exclusion.node not in log_state.judgments
    is_announced = (exclusion.node, exclusion.cause) in log_state.announced_quarantines
    return not is_announced and state.local.broker_time < exclusion.until
