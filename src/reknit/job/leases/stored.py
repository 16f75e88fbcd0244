"""Decides what the checkpoint directory holds of a job's leases, and which runs continue it."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from reknit._utils.redaction import name_error
from reknit.events import (
    Event,
    FailedShard,
    JobSubmitted,
    LeaseLoopChanged,
    ShardResult,
    ShardsReported,
    Spans,
)
from reknit.job.run.terms import RunRecord

from .ranges import numbers, subtract, union
from .results import ResultMatcher
from .state import LeaseState, continues_leases

_BATCH_BYTES = 1024 * 1024  # A batch must fit into one event.
_SHARD_OVERHEAD = 64  # In bytes.
_NOT_STORED = "(its message was lost with the event log)"


def first_lease_term(spec: JobSubmitted, last: RunRecord | None) -> int:
    """Return that field for a new run with a term and a starting point, given the previous run."""
    if not (spec.fails_over and spec.mode == "ring" and spec.term):
        return 0
    if last and continues_leases(spec, has_completed=last.has_succeeded):
        return last.first_lease_term or spec.term
    return spec.term


class Batch(Struct):
    """The stored form of a `ShardsRestored` event and its results."""

    run: str
    opened: LeaseLoopChanged
    is_reset: bool = False
    done: Spans = ()
    failed: list[FailedShard] = []
    results: list[ShardResult] = []
    size: int = 0  # In bytes.


class Recorder:
    """Collects the progress in an event log, except for what that log has restored."""

    def __init__(self) -> None:
        self.batches: list[Batch] = []  # The owner removes those that it has stored.
        self._matcher = ResultMatcher()
        self.state = self._matcher.state

    def apply(self, event: Event) -> list[LeaseState]:
        """Apply the next event, and return the leases whose progress or code it has changed."""
        state = self.state
        before = dict(state.leases)
        completion = self._matcher.apply(event)
        if not state.leases:
            self.batches = []
        if state.is_restoring:
            return []

        changed = []
        for name, lease in state.leases.items():
            old = before.get(name)
            if lease is old:
                continue
            is_redefined = not old or (old.opened, old.code) != (lease.opened, lease.code)
            if is_redefined and not lease.completed_shards:
                self.batches.append(Batch(state.run, _definition(lease), is_reset=True))
            failed = subtract(lease.failed_shards, old.failed_shards if old else ())
            if is_redefined:
                self._batch_of(lease)
                failed = lease.failed_shards
            for number in numbers(failed):
                reason = f"{name_error(lease.failures[number][-1]) or 'an error'} {_NOT_STORED}"
                batch = self._batch_of(lease)
                batch.failed.append(FailedShard(number, reason))
                batch.size += len(reason) + _SHARD_OVERHEAD
            is_done = isinstance(event, ShardsReported) and event.lease == name
            if is_done and completion and not completion.lacks_results:
                batch = self._batch_of(lease)
                batch.done = union(batch.done, completion.shards)
                batch.results += completion.results
                batch.size += sum(len(each.value) + _SHARD_OVERHEAD for each in completion.results)
            if is_redefined or failed or completion:
                changed.append(lease)
        return changed

    def _batch_of(self, lease: LeaseState) -> Batch:
        """Return the batch that receives the next progress of a lease."""
        new = Batch(self.state.run, _definition(lease))
        for last in self.batches[-1:]:
            has_room = not last.is_reset and last.size < _BATCH_BYTES
            if has_room and (last.run, last.opened) == (new.run, new.opened):
                return last
        self.batches.append(new)
        return new


def _definition(lease: LeaseState) -> LeaseLoopChanged:
    return replace(lease.opened, code=dict(lease.code))
