"""The checkpoint service's decision logic, which selects the events to publish and the storage operations.

Every stage of a checkpoint is recorded in the event log. A restarted service therefore replays the log and makes the
same requests with the same IDs.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from reknit.checkpoint import policy
from reknit.checkpoint.manifest import (
    StoredFile,
    checkpoint_id,
    draft_manifest,
    file_numbers,
    is_last_checkpoint,
    measured_checkpoint_id,
)
from reknit.events import (
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointWritten,
    Event,
    ServerHeartbeat,
    StepsCommitted,
    WorkerHeartbeat,
)
from reknit.run.grace import pending_checkpoint_timeout
from reknit.runtime import msgpack_codec
from reknit.service_runner.reducer_types import Decision, Publication, ReducerInput, TraceStart

from .pending_checkpoint import (
    TIMEOUT,
    TIMEOUT_AFTER_END,
    UPLOAD_TIMEOUT,
    PendingCheckpoint,
    describe_missing,
    is_complete,
    is_covered_by_ledger,
    is_on_disk,
    lost_writers,
)
from .schedule import find_due_checkpoint
from .state import CheckpointState, apply_event, apply_heartbeat


@dataclasses.dataclass(frozen=True, slots=True)
class Commit:
    """An action that writes the manifest of a complete checkpoint and publishes the commit."""

    directory: str  # Path or URL of the checkpoint directory of all jobs.
    draft: bytes  # The encoded `Manifest`, without its number and timestamp.
    requested_at: float  # Time of the checkpoint request, in local monotonic seconds.
    trace: str = ""  # Traceparent of the checkpoint request.


@dataclasses.dataclass(frozen=True, slots=True)
class RecordLocalCopy:
    """An action that records a checkpoint as available locally while its upload is still in progress.

    The action has an effect only if all files of the checkpoint are on this machine's disk.
    """

    address: str  # URL of the checkpoint directory of all jobs.
    draft: bytes  # The encoded `Manifest`, without its number and timestamp.


@dataclasses.dataclass(frozen=True, slots=True)
class Cleanup:
    """An action that deletes the files of aborted checkpoints and applies the retention policy."""

    directory: str  # Path or URL of the checkpoint directory of all jobs.
    run: str  # ID of the current run.
    keep: int  # Number of latest checkpoints to keep.
    aborted: tuple[str, ...]  # IDs of aborted checkpoints.
    kept: tuple[str, ...]  # IDs of the run's committed checkpoints, according to the event log.
    best: str  # The `--keep-best` metric, whose best checkpoint is also kept.
    after: str  # The checkpoint that triggered the cleanup, which keeps separate cleanups from being deduplicated.


def decide(state: CheckpointState, input_: ReducerInput) -> Decision[CheckpointState]:
    """Update a job's checkpoint state with one event, heartbeat or timer tick, and decide what to do next.

    The result lists the events to publish and the storage operations to perform. Both are empty while the event log is
    being replayed at startup.
    """
    event = input_.event
    if isinstance(event, ServerHeartbeat):
        return Decision(state)
    if isinstance(event, WorkerHeartbeat):
        updated = apply_heartbeat(state, event)
        by_steps = updated is not state and state.spec is not None and state.spec.checkpoint_every_steps > 0
        return Decision(updated, wake=0.0 if by_steps else None)
    if isinstance(event, Event):
        state = apply_event(state, event, input_.now, input_.trace)
    if not input_.live or state.spec is None:
        return Decision(state)
    went_live = not state.live
    if went_live:
        state = _go_live(state, input_.now)
    state = _suspend_timeout(state, input_.now)
    out, do, reason = _next_actions(state, input_.now)
    ended = isinstance(event, CheckpointCommitted | CheckpointFailed)
    if (went_live or ended) and state.spec is not None and state.spec.checkpoint_dir:
        after = event.checkpoint if isinstance(event, CheckpointCommitted | CheckpointFailed) else "start"
        spec = state.spec
        sweep = Cleanup(
            spec.checkpoint_dir, spec.run, spec.checkpoint_keep, state.aborted, state.kept, spec.keep_best, after
        )
        do = (*do, sweep)
    pending = state.pending
    progressed = went_live or isinstance(event, CheckpointWritten | StepsCommitted)
    if (
        progressed
        and state.spec is not None
        and pending is not None
        and is_on_disk(pending)
        and is_covered_by_ledger(pending, state.ledger)
    ):
        do = (RecordLocalCopy(state.spec.checkpoint_dir, _draft(state, pending, pending.waits)), *do)
    return Decision(state, out, reason, do)


def is_quiet(state: CheckpointState) -> bool:
    """Return whether ticks and heartbeats have no effect on a job. In restart mode, the ranks schedule checkpoints."""
    return state.spec is None or (state.spec.mode != "ring" and state.pending is None and not state.refused)


def _next_actions(state: CheckpointState, now: float) -> tuple[tuple[Publication, ...], tuple[object, ...], str]:
    """Return the next checkpoint events to publish, the storage operations to perform, and a reason for the log."""
    refusals = tuple(_failure(checkpoint, "another checkpoint is being written") for checkpoint in state.refused)
    pending = state.pending
    if pending is None:
        wanted = find_due_checkpoint(state, now)
        if wanted is None or state.spec is None:
            return refusals, (), ""
        checkpoint = checkpoint_id(state.spec.run, state.spec.generation_base + state.request_count + 1)
        request = CheckpointRequested(
            checkpoint=checkpoint, at_step=wanted.at_step, reason=wanted.reason, final=wanted.final
        )
        reason = f"requested checkpoint {checkpoint} at step {wanted.at_step} or later: {wanted.reason}"
        publication = Publication(request, id=checkpoint, opens=TraceStart("checkpoint.asked"))
        return (*refusals, publication), (), reason
    fault = _fault(state, pending, now)
    if fault:
        superseded = pending.obsolete or _is_superseded(state, pending) or _delays_final(state, pending, now)
        failure = _failure(pending.checkpoint, fault, pending, superseded=superseded)
        return (*refusals, failure), (), f"aborted checkpoint {pending.checkpoint}: {fault}"
    if is_complete(pending) and is_covered_by_ledger(pending, state.ledger):
        return (
            refusals,
            (_commit(state, pending),),
            f"{pending.checkpoint}: all files of step {pending.step} are written",
        )
    return refusals, (), ""


def _fault(state: CheckpointState, pending: PendingCheckpoint, now: float) -> str:
    if pending.fault:
        return pending.fault
    if is_complete(pending) and is_covered_by_ledger(pending, state.ledger):
        return ""
    if _is_superseded(state, pending):
        return f"the job stops before step {pending.at_step}"
    if _delays_final(state, pending, now):
        return "the final checkpoint needs the rest of the grace period"
    if lost := lost_writers(pending):
        return f"lost {', '.join(lost)} during the write; {describe_missing(pending)}"
    return _describe_timeout(state, pending, now)


def _describe_timeout(state: CheckpointState, pending: PendingCheckpoint, now: float) -> str:
    timeout = TIMEOUT_AFTER_END if state.over else TIMEOUT
    is_awaited = is_last_checkpoint(pending.checkpoint) and not state.over  # Its writers have their own timeout.
    if pending.waits or is_awaited:
        timeout = UPLOAD_TIMEOUT
    if now - pending.progressed_at > timeout:
        detail = describe_missing(pending)
        if is_complete(pending):
            detail = f"all files of step {pending.step} are written, but the sample ledger ends at step {state.ledger}"
        return f"no progress for {timeout:g} s; {detail}"
    return ""


def _is_superseded(state: CheckpointState, pending: PendingCheckpoint) -> bool:
    """Return whether the job stops before the step for which this checkpoint was requested."""
    return (
        state.ending
        and not pending.fault
        and not pending.final
        and pending.step < 0
        and state.reached < pending.at_step
    )


def _delays_final(state: CheckpointState, pending: PendingCheckpoint, now: float) -> bool:
    """Return whether a periodic checkpoint must be canceled, so that the final one fits into the grace period."""
    is_evaluated = pending.checkpoint == measured_checkpoint_id(state.run, pending.step, pending.generation)
    is_periodic = not (pending.final or is_evaluated or is_last_checkpoint(pending.checkpoint))
    has_later_steps = state.reached > max(pending.step, pending.at_step)
    if state.grace is None or not (is_periodic and has_later_steps and state.ending):
        return False
    if state.departing.isdisjoint(state.leaving.items()):
        return False  # The grace period is that of a worker which has left earlier.
    timeout = pending_checkpoint_timeout(state.grace, state.write_seconds, max(0.0, state.left_at - pending.started_at))
    # Until the final checkpoint is requested, the workers keep training for at most half of the grace period.
    return timeout is not None and now - state.left_at >= min(timeout, state.grace / 2)


def _failure(
    checkpoint: str, reason: str, pending: PendingCheckpoint | None = None, *, superseded: bool = False
) -> Publication:
    step, lost = (pending.step, lost_writers(pending)) if pending else (-1, ())
    failed = CheckpointFailed(checkpoint=checkpoint, reason=reason, step=step, superseded=superseded, lost=lost)
    return Publication(failed, id=f"{checkpoint}-failed", trace=pending.trace if pending else "", error=reason)


def _commit(state: CheckpointState, pending: PendingCheckpoint) -> Commit:
    assert state.spec is not None
    return Commit(state.spec.checkpoint_dir, _draft(state, pending, pending.files), pending.requested_at, pending.trace)


def _draft(state: CheckpointState, pending: PendingCheckpoint, files: Mapping[int, StoredFile]) -> bytes:
    spec, terms = state.spec, state.terms
    assert spec is not None
    draft = draft_manifest(
        [files[number] for number in file_numbers(pending.chunks)],
        checkpoint=pending.checkpoint,
        job=state.job,
        run=spec.run,
        step=pending.step,
        terms=terms,
        generation=pending.generation,
        chain=pending.chain,
        verified_steps=min(state.verified_steps, pending.step),
        parent=state.parent,
        workers=len(pending.writers),
        finite=pending.finite,
        measured={policy.metric_of(spec.keep_best): state.measured[pending.step]}
        if pending.step in state.measured
        else {},
    )
    return msgpack_codec.encode(draft)


def _go_live(state: CheckpointState, now: float) -> CheckpointState:
    pending = state.pending
    if pending is not None:
        pending = dataclasses.replace(pending, requested_at=now, progressed_at=now)
    return dataclasses.replace(state, live=True, marked_at=now, pending=pending)


def _suspend_timeout(state: CheckpointState, now: float) -> CheckpointState:
    """Suspend a pending checkpoint's timeout until its step is reached, and while the job is paused.

    A request can arrive too late for the current step. The workers then take the snapshot after the next optimizer step
    and write it during the following step. The timeout starts only after that, however long a step takes.
    """
    pending = state.pending
    if pending is None or pending.step >= 0 or state.over:
        return state
    rounds = max(state.terms.accumulate.values(), default=1) if state.terms else 1
    if state.reached >= pending.at_step + 1 + rounds and state.running:
        return state
    return dataclasses.replace(state, pending=dataclasses.replace(pending, started_at=now, progressed_at=now))
