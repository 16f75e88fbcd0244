"""The reducer: one input and what is known so far give what is known now, what to publish and what to do on disk. Pure.

A checkpoint goes from request to commit through the log only: the service killed at any moment reads the log again and
asks for the same things under the same ids.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

import xxhash

from reknit.checkpoint import policy
from reknit.checkpoint.manifest import StoredFile, checkpoint_id, draft_manifest, file_numbers
from reknit.checkpoint.storage import is_address
from reknit.events import (
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointWritten,
    Event,
    StepsCommitted,
    WorkerHeartbeat,
)
from reknit.events.subjects import STRIDE
from reknit.runtime import msgpack_codec
from reknit.service_runner.reducer_types import Decision, Publication, ReducerInput, TraceStart

from .pending_checkpoint import (
    PATIENCE,
    PATIENCE_AFTER_END,
    PATIENCE_UPLOAD,
    PendingCheckpoint,
    complete,
    covered,
    missing_in_words,
    on_disk,
    orphans,
    reassign,
)
from .schedule import due
from .state import View, hear, see


@dataclasses.dataclass(frozen=True, slots=True)
class Commit:
    """Write the manifest of a checkpoint whose files are all there, and announce it."""

    directory: str  # folder of all jobs' checkpoints, or its address
    draft: bytes  # the encoded `Manifest`, still without number and time
    began_at: float  # when it was asked for (own clock, seconds)
    trace: str = ""  # traceparent of the request


@dataclasses.dataclass(frozen=True, slots=True)
class Note:
    """All files are on their way to an object store: note it if they are all on this machine's disk."""

    address: str  # of all jobs' checkpoints
    draft: bytes  # as in `Commit`


@dataclasses.dataclass(frozen=True, slots=True)
class Sweep:
    """Remove what given-up checkpoints left, and the checkpoints that retention lets go."""

    directory: str  # folder of all jobs' checkpoints
    run: str  # the present run
    keep: int  # how many of the newest stay
    given_up: tuple[str, ...]  # ids whose files go
    kept: tuple[str, ...]  # ids of the run's committed checkpoints, as far as the log tells
    best: str  # by what the best of them stays too
    after: str  # what it follows; two sweeps after different events are two


def decide(view: View, told: ReducerInput) -> Decision[View]:
    """Take in one input; while the log is replayed nothing is asked for."""
    event = told.event
    if isinstance(event, WorkerHeartbeat):
        heard = hear(view, event)
        by_steps = heard is not view and view.spec is not None and view.spec.checkpoint_every_steps > 0
        return Decision(heard, wake=0.0 if by_steps else None)
    if isinstance(event, Event):
        view = see(view, event, told.now, told.trace)
        if told.seq // STRIDE * STRIDE > view.log_from:
            view = dataclasses.replace(view, log_from=told.seq // STRIDE * STRIDE)
    if not told.live or view.spec is None:
        return Decision(view)
    woken = not view.live
    if woken:
        view = _wake(view, told.now)
    view = _hold_clock(view, told.now)
    out, do, reason = _next(view, told.now)
    ended = isinstance(event, CheckpointCommitted | CheckpointFailed)
    if (woken or ended) and view.spec is not None and view.spec.checkpoint_dir:
        after = event.checkpoint if isinstance(event, CheckpointCommitted | CheckpointFailed) else "start"
        spec = view.spec
        sweep = Sweep(
            spec.checkpoint_dir, spec.run, spec.checkpoint_keep, view.given_up, view.kept, spec.keep_best, after
        )
        do = (*do, sweep)
    flight = view.flight
    news = woken or isinstance(event, CheckpointWritten | StepsCommitted)
    if news and view.spec is not None and flight is not None and on_disk(flight) and covered(flight, view.ledger):
        do = (Note(view.spec.checkpoint_dir, _draft(view, flight, flight.waits)), *do)
    return Decision(view, out, reason, do)


def _next(view: View, now: float) -> tuple[tuple[Publication, ...], tuple[object, ...], str]:
    """Return what to publish, what to do and why."""
    refusals = tuple(_failure(checkpoint, "another checkpoint is being written") for checkpoint in view.refused)
    flight = view.flight
    if flight is None:
        wanted = due(view, now)
        if wanted is None or view.spec is None:
            return refusals, (), ""
        checkpoint = checkpoint_id(view.spec.run, view.log_from + view.asked + 1)
        request = CheckpointRequested(
            checkpoint=checkpoint, at_step=wanted.at_step, reason=wanted.reason, final=wanted.final
        )
        reason = f"checkpoint {checkpoint} asked for, not before step {wanted.at_step}: {wanted.reason}"
        asked = Publication(request, id=checkpoint, opens=TraceStart("checkpoint.asked"))
        return (*refusals, asked), (), reason
    fault = _fault(view, flight, now)
    if fault:
        failure = _failure(flight.checkpoint, fault, flight, superseded=_is_superseded(view, flight))
        return (*refusals, failure), (), f"{flight.checkpoint} given up: {fault}"
    if complete(flight) and covered(flight, view.ledger):
        return refusals, (_commit(view, flight),), f"{flight.checkpoint}: all files of step {flight.step} are there"
    if orphans(flight):
        parts = reassign(flight)
        gone = ", ".join(sorted(flight.gone & set(flight.writers)))
        again = CheckpointRequested(
            checkpoint=flight.checkpoint, at_step=flight.step, reason=f"{gone} is gone", reassigned=parts
        )
        key = xxhash.xxh3_64_hexdigest(msgpack_codec.pack(sorted(parts.items())))
        out = Publication(again, id=f"{flight.checkpoint}-{key}", trace=flight.trace)
        return (*refusals, out), (), f"{flight.checkpoint}: {gone} is gone, its files go to {', '.join(parts)}"
    return refusals, (), ""


def _fault(view: View, flight: PendingCheckpoint, now: float) -> str:
    if flight.fault:
        return flight.fault
    if complete(flight) and covered(flight, view.ledger):
        return ""
    if _is_superseded(view, flight):
        return f"the job stops before step {flight.at_step}"
    if orphans(flight) and not reassign(flight):
        return f"nobody who holds the copy is left; {missing_in_words(flight)}"
    patience = PATIENCE_AFTER_END if view.over else PATIENCE
    if view.spec is not None and is_address(view.spec.checkpoint_dir):
        patience = PATIENCE_UPLOAD
    if now - flight.moved_at > patience:
        lack = missing_in_words(flight)
        if complete(flight):
            lack = (
                f"all files are there, but the ledger ends at step {view.ledger} and the state is that of {flight.step}"
            )
        return f"nothing came for {patience:g} s; {lack}"
    return ""


def _is_superseded(view: View, flight: PendingCheckpoint) -> bool:
    """Return whether the job stops before the step for which this checkpoint was requested."""
    return view.ending and not flight.fault and not flight.final and flight.step < 0 and view.reached < flight.at_step


def _failure(
    checkpoint: str, reason: str, flight: PendingCheckpoint | None = None, *, superseded: bool = False
) -> Publication:
    step = flight.step if flight else -1
    failed = CheckpointFailed(checkpoint=checkpoint, reason=reason, step=step, superseded=superseded)
    return Publication(failed, id=f"{checkpoint}-failed", trace=flight.trace if flight else "", error=reason)


def _commit(view: View, flight: PendingCheckpoint) -> Commit:
    assert view.spec is not None
    return Commit(view.spec.checkpoint_dir, _draft(view, flight, flight.files), flight.began_at, flight.trace)


def _draft(view: View, flight: PendingCheckpoint, files: Mapping[int, StoredFile]) -> bytes:
    spec, terms = view.spec, view.terms
    assert spec is not None
    draft = draft_manifest(
        [files[number] for number in file_numbers(flight.chunks)],
        checkpoint=flight.checkpoint,
        job=view.job,
        run=spec.run,
        step=flight.step,
        terms=terms,
        generation=flight.generation,
        chain=flight.chain,
        parent=view.parent,
        workers=len(flight.writers),
        finite=flight.finite,
        measured={policy.metric_of(spec.keep_best): view.measured[flight.step]} if flight.step in view.measured else {},
    )
    return msgpack_codec.encode(draft)


def _wake(view: View, now: float) -> View:
    flight = view.flight
    if flight is not None:
        flight = dataclasses.replace(flight, began_at=now, moved_at=now)
    return dataclasses.replace(view, live=True, marked_at=now, flight=flight)


def _hold_clock(view: View, now: float) -> View:
    """A checkpoint whose step has not come yet, or a job that does not train, is not late.

    A request may come when the step in flight is agreed upon already: the next one takes it (or a later one: that after
    which the optimizer steps), and it is written in the one after that. However long a step takes, only then can
    something be late.
    """
    flight = view.flight
    if flight is None or flight.step >= 0 or view.over:
        return view
    rounds = max(view.terms.accumulate.values(), default=1) if view.terms else 1
    if view.reached >= flight.at_step + 1 + rounds and view.running:
        return view
    return dataclasses.replace(view, flight=dataclasses.replace(flight, moved_at=now))
