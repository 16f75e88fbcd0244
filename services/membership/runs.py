"""Opens and ends the runs of a job, and recovers a run after the broker has lost its event log.

Normally, a launcher publishes `RunRequested`, and the service opens the run with `JobSubmitted`.
`apply` records the requests, and `propose` returns the response on the next tick. All functions are
pure.

A *term* is the number with which a run claims the job's checkpoint directory. A higher term fences
the runs of all lower terms. Suppose that run A has term 3 when the broker's node is replaced, so
that the event log is empty. The surviving nodes publish `RunRemembered` with their copy of A's
submission and membership. The result depends on what the replacement node has done by then:

* It has opened no run. The service *continues* A: it submits A again, with term 4.
* It has opened run B with term 4, but no worker has started. The service *withdraws* B, which ends
  B but lets its nodes join another run, and continues A with term 5.
* The workers of B have started, and may have written checkpoints. The service *refuses* A.
* B has term 5 or higher, or is itself a continued run. Another run may then have trained without
  a record in this log, so the service also refuses A.

No other process publishes `job.submitted` or `job.finished`. These decisions never wait for
checkpoint storage, which only the launchers read. See docs/design/runs.md.
"""

from __future__ import annotations

from dataclasses import replace

import msgspec

from reknit.bus.reducer_types import Publication
from reknit.events import (
    Continuation,
    Event,
    HostsListed,
    JobFinished,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    LeaseLoopChanged,
    RunEndRequested,
    RunRefused,
    RunRemembered,
    RunRequested,
    WorldChanged,
)
from reknit.job.run.lifecycle import generation_of

from .state import LogState, RunRequests
from .state_updates import put

# Seconds after which a request for a run expires. A waiting launcher repeats its request, so an
# older request is from a launcher that no longer waits.
REQUEST_LIFETIME = 15.0
# An old log may still be in use behind a partition, and handshakes and checkpoint IDs must differ
# between the sides. Each log therefore has a separate range of generations.
GENERATIONS_PER_LOG = 1_000_000


def apply(runs: RunRequests, log_state: LogState, event: Event, seq: int, at: float) -> RunRequests:
    """Apply an event that `log_state` already includes.

    Return the same object if the event has no effect.
    """
    match event:
        case RunRequested():
            # If a run was submitted since the launcher read the log, it must decide again.
            is_current = event.after == runs.submitted_seq
            if is_current and event.spec.run not in runs.decided_runs:
                runs = replace(runs, requested_run=event.spec, requested_at=at)
        case RunRemembered():
            previous = runs.remembered.get(event.spec.run, event)
            latest = max(previous, event, key=_recency)
            runs = replace(runs, remembered=put(runs.remembered, event.spec.run, latest))
        case RunEndRequested(run=log_state.run) if runs.end_request is None:
            runs = replace(runs, end_request=event)
        case RunRefused():
            runs = replace(runs, decided_runs=runs.decided_runs | {event.run})
        case JobSubmitted():
            # The pending and standing requests are reset. The history of the whole log is kept.
            runs = RunRequests(
                submitted_seq=seq,
                remembered=runs.remembered,
                decided_runs=runs.decided_runs | {event.run},
                has_any_run_started=runs.has_any_run_started,
            )
        case WorldChanged(status="running") | LeaseLoopChanged() if event.run == log_state.run:
            if log_state.open and not runs.has_any_run_started:
                runs = replace(runs, has_any_run_started=True)
        case JobScaled() | HostsListed() | JobStopRequested():
            runs = replace(runs, standing_requests=runs.standing_requests | {type(event)})
    return runs


def propose(
    runs: RunRequests, log_state: LogState, broker_time: float
) -> JobFinished | list[Publication]:
    """Return the end of the current run, or the events that must precede any other decision.

    In order of priority, the service ends a run on request, continues or refuses a run that agents
    remember from a lost event log, opens a new run, or republishes what agents remember of the
    current run.

    Returns:
        A `JobFinished` if the caller must end the current run, or else the events to publish. An
        empty list means that no request is pending.
    """
    if log_state.open and runs.end_request is not None:
        return _end_on_request(runs, log_state, runs.end_request)
    undecided = [memory for run, memory in runs.remembered.items() if run not in runs.decided_runs]
    if undecided:
        return _continue_or_refuse(runs, log_state, max(undecided, key=_recency))
    if runs.requested_run is not None and broker_time - runs.requested_at < REQUEST_LIFETIME:
        return _submit_or_end_current(runs, log_state, runs.requested_run, "replaced by a new run")
    memory = runs.remembered.get(log_state.run)
    if log_state.open and memory is not None:
        return _restate(runs, log_state, memory)
    return []


def _term_of(spec: JobSubmitted | None) -> int:
    """Return the term of a run for comparisons, in which a missing term precedes all others."""
    if spec is None or spec.term is None:
        return 0
    return spec.term


def _recency(memory: RunRemembered) -> tuple[int, int]:
    return _term_of(memory.spec), generation_of(memory)


def _end(log_state: LogState, request: RunEndRequested, *, withdrawn: bool = False) -> JobFinished:
    return JobFinished(
        run=request.run,
        outcome=request.outcome,
        reason=request.reason,
        step=log_state.committed,
        withdrawn=withdrawn,
    )


def _end_on_request(
    runs: RunRequests, log_state: LogState, request: RunEndRequested
) -> JobFinished:
    """End the run, or withdraw it if it has lost its term before any run here has trained."""
    can_withdraw = log_state.settings.continuation is None and not runs.has_any_run_started
    if request.superseded and can_withdraw:
        return _end(log_state, msgspec.structs.replace(request, outcome="stopped"), withdrawn=True)
    return _end(log_state, request)


def _submit_or_end_current(
    runs: RunRequests, log_state: LogState, spec: JobSubmitted, reason: str
) -> JobFinished | list[Publication]:
    """Submit `spec`. If a run is open, only end it for `reason`; a later tick then submits."""
    if log_state.open:
        request = RunEndRequested(run=log_state.run, outcome="stopped", reason=reason)
        return _end(log_state, request, withdrawn=spec.continuation is not None)
    return [
        Publication(spec, id=f"{spec.run}/{runs.submitted_seq}", expect_last=runs.submitted_seq)
    ]


def _continue_or_refuse(
    runs: RunRequests, log_state: LogState, memory: RunRemembered
) -> JobFinished | list[Publication]:
    """Continue a remembered run in the next term, unless a later run may have trained."""
    spec = memory.spec
    current = log_state.spec
    current_term = _term_of(current)
    # If the remembered run had term 3 and the current run has term 5, another run has held term 4.
    has_missed_term = spec.term is not None and current_term > spec.term + 1
    # A continued run may have trained in its earlier log, without a record in this log.
    is_continuing = current is not None and current.continuation is not None
    if runs.has_any_run_started or has_missed_term or is_continuing:
        refusal = RunRefused(
            run=spec.run, reason=f"run {log_state.run} has replaced run {spec.run}"
        )
        return [Publication(refusal, id=f"refused/{spec.run}")]

    first_term = spec.term if spec.continuation is None else spec.continuation.first_term
    term = None if spec.term is None else max(spec.term, current_term) + 1
    # After generation 42, the new range starts at 1,000,000. After 1,000,007, it starts at
    # 2,000,000.
    earlier_logs = max(spec.generation_base, generation_of(memory)) // GENERATIONS_PER_LOG + 1
    continuation = Continuation(
        generation_base=earlier_logs * GENERATIONS_PER_LOG,
        checkpoint=memory.checkpoint,
        first_term=first_term,
    )
    continued = msgspec.structs.replace(spec, term=term, continuation=continuation)
    return _submit_or_end_current(
        runs, log_state, continued, f"other nodes continue run {spec.run}"
    )


def _restate(runs: RunRequests, log_state: LogState, memory: RunRemembered) -> list[Publication]:
    """Return the events that restore a continued run's requests and membership in the new log.

    A request, such as `JobScaled`, is skipped if the new log already has a request of that type,
    so that the remembered size does not overwrite a size that the user has requested since.
    """
    publications = [
        Publication(request, id=f"remembered/{log_state.run}/{type(request).__name__}")
        for request in memory.requests
        if type(request) not in runs.standing_requests
    ]
    if memory.world is not None and memory.world.generation > log_state.generation:
        name = f"remembered/{log_state.run}/{memory.world.generation}"
        publications.append(Publication(memory.world, id=name, expect_last=log_state.world_seq))
    return publications


def describe_join_timeout(seconds: float, awaited: str | None) -> str:
    """Return why a run ends after its wait for nodes has timed out."""
    return (
        f"timed out after {seconds:g} s waiting for {awaited}; requeue the job, or raise "
        "--rdzv-conf join_timeout"
    )
