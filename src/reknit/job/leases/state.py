"""Derives the state of a job's leases from the event log.

A *lease* is the work queue behind one `reknit.lease` loop. It divides the loop's items into
numbered *shards*, and grants them to workers.

Each grant has a *fencing token*, which the worker repeats in its reports. Suppose that worker A
receives shard 3 with token 7, and then freezes. Its assignment becomes *reassignable*, and worker B
receives shard 3 with token 8. If A later reports shard 3 as completed, the report is ignored. If A
reports before the grant to B, A keeps the shard. Assignments have no timeout, because agents report
the failures of their workers.

If the control plane can move, the checkpoint directory holds a copy of the progress. A log that
lacks it defers the workers' events until it is restored, so that their code is checked against it.

Readers compare a state with its predecessor, so `apply_event` changes only copies.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

from reknit._utils.errors import EXTERNAL_EXIT_CODES
from reknit._utils.formatting import format_names
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Event,
    JobFinished,
    JobSubmitted,
    LeaseGranted,
    LeaseLoopChanged,
    LeasesRestored,
    ProcessStateChanged,
    ShardsReported,
    ShardsRequeued,
    ShardsRestored,
    Spans,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerStarted,
    WorldChanged,
)
from reknit.job.run import lifecycle

from .inputs import COMMAND_LINE, is_unchanged
from .ranges import contains, from_numbers, intersection, numbers, size, subtract, union

LEASE_AREAS = ("job", "node", "worker", "world", "lease", "work")
RESULT_AREAS = (*LEASE_AREAS, "results")
_MAX_NAMED_FILES = 5
_CRASH_SIGNALS = {4, 6, 7, 8, 11}  # SIGILL, SIGABRT, SIGBUS, SIGFPE and SIGSEGV.

Holder = tuple[str, int]
"""A worker process, identified by its ID and its initial incarnation."""
_Selector = Callable[[str, int], bool]
_State = TypeVar("_State")


class Assignment(NamedTuple):
    """Granted shards that their worker has not yet completed or returned."""

    holder: Holder
    token: int
    shards: Spans
    is_reassignable: bool = False


class Refusal(NamedTuple):
    """Why a worker may not process a lease's shards."""

    reason: str
    has_other_code: bool = False


@dataclass
class LeaseState:
    """One lease. Each shard is either in an assignment or in one of the five sets of shards."""

    opened: LeaseLoopChanged  # The event of the run's first worker.
    new_shards: Spans
    returned_shards: Spans = ()
    shards_to_retry: Spans = ()
    completed_shards: Spans = ()
    failed_shards: Spans = ()  # They have no tries left.
    assignments: tuple[Assignment, ...] = ()
    # The number of shards that each waiting worker wants, in request order.
    requests: dict[Holder, int] = field(default_factory=dict)
    # These workers accept returned shards without a request.
    prefetching_workers: set[Holder] = field(default_factory=set)
    refusals: dict[Holder, Refusal] = field(default_factory=dict)
    # What computes the results: the files, the command line and the data. See `inputs`.
    code: dict[str, str] = field(default_factory=dict)
    accepted_workers: set[Holder] = field(default_factory=set)  # The live ones with that code.
    failures: dict[int, tuple[str, ...]] = field(default_factory=dict)  # Of unfinished shards.
    ignored_completions: int = 0  # They were late or duplicate.
    # Until a shard has succeeded, repeated failures suggest a broken script and fail the run.
    has_succeeded: bool = False

    @property
    def total_shards(self) -> int:
        """The number of shards in all epochs."""
        return self.opened.shards * self.opened.epochs

    @property
    def grantable_shards(self) -> tuple[Spans, ...]:
        """The sets of shards that can be granted now, in order of priority."""
        lapsed = (held.shards for held in self.assignments if held.is_reassignable)
        return self.returned_shards, self.new_shards, *lapsed, self.shards_to_retry

    @property
    def is_finished(self) -> bool:
        """Whether every shard has been completed or has failed permanently."""
        return size(self.completed_shards + self.failed_shards) == self.total_shards

    def check_code(self, holder: Holder, code: dict[str, str]) -> None:
        """Refuse a worker whose results would be mixed with those of other code.

        Workers can import different modules, so only the files that both sides know are compared.
        """
        if not self.completed_shards and self.accepted_workers <= {holder}:
            self.code = {}  # There is nothing to mix with.
        changed = [
            name
            for name, value in code.items()
            if name in self.code and not is_unchanged(name, self.code[name], value)
        ]
        if not changed:
            self.code |= code
            self.accepted_workers.add(holder)
        else:
            # A worker that has imported a changed module inside its loop already holds shards.
            self.release(lambda *other: other == holder)
            reason = (
                f"{format_names(changed, _MAX_NAMED_FILES)} changed after "
                f"{size(self.completed_shards):,} of {self.total_shards:,} shards were completed"
            )
            self.refusals[holder] = Refusal(reason, has_other_code=True)

    def grant(self, holder: Holder, token: int, shards: Spans) -> None:
        """Assign those shards that are still grantable, if the worker is waiting or prefetching."""
        is_wanted = self.requests.pop(holder, 0) or holder in self.prefetching_workers
        shards = intersection(shards, union(*self.grantable_shards))
        if is_wanted and shards:
            self._unassign(shards, lambda held: held.is_reassignable)
            self.returned_shards = subtract(self.returned_shards, shards)
            self.new_shards = subtract(self.new_shards, shards)
            self.shards_to_retry = subtract(self.shards_to_retry, shards)
            self.assignments += (Assignment(holder, token, shards),)

    def report(self, event: ShardsReported) -> None:
        """Apply a report to the shards that the worker still holds under the reported tokens."""
        holder = event.worker, event.incarnation

        def accept(token: int, shards: Spans) -> Spans:
            return self._unassign(shards, lambda held: (held.holder, held.token) == (holder, token))

        self.set_reassignable(lambda *other: other == holder, to=False)  # The worker is alive.
        for part in event.done:
            accepted = accept(part.token, part.shards)
            self.completed_shards = union(self.completed_shards, accepted)
            self._forget_failures(accepted)
            self.ignored_completions += size(part.shards) - size(accepted)
            self.has_succeeded |= bool(accepted)
        for part in event.returned:
            self._requeue(accept(part.token, part.shards))
        for failed in event.failed:
            if accepted := accept(failed.token, from_numbers([failed.number])):
                self._requeue(accepted)
                self.count_failure(failed.number, failed.reason)

        if event.want:  # Otherwise, any earlier request remains pending.
            self.requests.pop(holder, None)
            self.requests[holder] = event.want
        if event.want > 1:  # A worker processes one shard at a time.
            self.prefetching_workers.add(holder)
        elif event.want or event.returned:
            self.prefetching_workers.discard(holder)

    def restore(self, event: ShardsRestored) -> None:
        """Apply the progress of an earlier event log. No worker holds a shard yet."""
        self.opened, self.code = event.opened, dict(event.opened.code)
        self.failures |= {shard.number: (shard.reason,) for shard in event.failed}
        failed = union(self.failed_shards, from_numbers(shard.number for shard in event.failed))
        self.completed_shards = union(self.completed_shards, event.done)
        self.failed_shards = subtract(failed, self.completed_shards)
        self._forget_failures(self.completed_shards)
        finished = union(self.completed_shards, self.failed_shards)
        self.new_shards = subtract(self.new_shards, finished)
        self.returned_shards = subtract(self.returned_shards, finished)
        self.has_succeeded |= bool(event.done)

    def count_failure(self, number: int, reason: str) -> None:
        """Use up a try of a shard. If another worker already holds it, that worker keeps it."""
        if not contains(self.completed_shards, number):
            self.failures[number] = (*self.failures.get(number, ()), reason)
            self._requeue(())

    def retry_failed(self, selected: Iterable[int] = ()) -> None:
        """Restore the tries of permanently failed shards, by default of all."""
        shards = intersection(self.failed_shards, from_numbers(selected or self.failures))
        self.failed_shards = subtract(self.failed_shards, shards)
        self._forget_failures(shards)
        self._requeue(shards)

    def set_reassignable(self, selects: _Selector, *, to: bool) -> None:
        """Offer the shards of unresponsive workers to others, or revert that."""
        self.assignments = tuple(
            held._replace(is_reassignable=to) if selects(*held.holder) else held
            for held in self.assignments
        )
        if to:  # A worker repeats its request after reconnecting.
            self.accepted_workers = {each for each in self.accepted_workers if not selects(*each)}
            for holder in self.prefetching_workers.union(self.requests):
                if selects(*holder):
                    self.requests.pop(holder, None)
                    self.prefetching_workers.discard(holder)

    def release(self, selects: _Selector) -> list[Spans]:
        """Forget workers, and requeue their shards. Return those in the order of their grants."""
        self.set_reassignable(selects, to=True)
        self.refusals = {
            holder: refusal for holder, refusal in self.refusals.items() if not selects(*holder)
        }
        released = [held.shards for held in self.assignments if selects(*held.holder)]
        self.assignments = tuple(held for held in self.assignments if not selects(*held.holder))
        self._requeue(union(*released))
        return released

    def _unassign(self, shards: Spans, matches: Callable[[Assignment], bool]) -> Spans:
        """Remove shards from the matching assignments, and return those that they had."""
        assigned = union(*(held.shards for held in self.assignments if matches(held)))
        remaining = (
            held._replace(shards=subtract(held.shards, shards)) if matches(held) else held
            for held in self.assignments
        )
        self.assignments = tuple(held for held in remaining if held.shards)
        return intersection(assigned, shards)

    def _requeue(self, shards: Spans) -> None:
        """Release shards, and set aside all released ones that have failures."""
        returned = union(self.returned_shards, shards)
        tried = intersection(from_numbers(self.failures), union(returned, self.shards_to_retry))
        exhausted = from_numbers(
            number for number in numbers(tried) if len(self.failures[number]) >= self.opened.tries
        )
        self.returned_shards = subtract(returned, tried)
        self.shards_to_retry = subtract(union(self.shards_to_retry, tried), exhausted)
        self.failed_shards = union(self.failed_shards, exhausted)

    def _forget_failures(self, shards: Spans) -> None:
        for number in list(self.failures):
            if contains(shards, number):
                del self.failures[number]


@dataclass
class Leases:
    """All leases of a job's latest run, including those carried over from earlier runs."""

    run: str = ""
    command: str = ""  # The run's script and arguments.
    outcome: str = ""  # Empty until the run ends.
    latest_token: int = 0
    leases: dict[str, LeaseState] = field(default_factory=dict)
    nodes: dict[str, str] = field(default_factory=dict)  # Of the workers that use leases.
    dead_incarnations: dict[str, int] = field(default_factory=dict)  # The highest of each worker.
    # The lease and the shard on which each worker has stopped. The shard is requeued now, but
    # only a later event shows whether it has failed, or whether the worker was preempted.
    interrupted_shards: dict[str, tuple[str, int]] = field(default_factory=dict)

    # These three are from the run's submission.
    term: int = 0
    first_term: int = 0
    accepts_other_code: bool = False
    is_restoring: bool = False  # Whether `LeasesRestored` is still missing.
    restored_run: str = ""  # The run of the latest `ShardsRestored`.
    deferred: list[Event] = field(default_factory=list)  # From the first worker's loop onward.

    @property
    def current_leases(self) -> dict[str, LeaseState]:
        """The leases that workers have opened in the latest run."""
        return {name: lease for name, lease in self.leases.items() if lease.opened.run == self.run}

    def apply(self, event: Event) -> None:
        """Apply an event in place. A lease is replaced with a copy before it changes."""
        is_over = bool(self.outcome)
        match event:
            case JobSubmitted() if lifecycle.is_run_start(event, self.run, over=is_over):
                self._start_run(event)
            case JobFinished() if lifecycle.is_run_end(event, self.run, over=is_over):
                self.outcome = event.outcome
            case _ if self.is_restoring and not isinstance(event, LeaseGranted):
                self._apply_while_restoring(event)
            # After the loss of the event log, no run is known, so the event's run is adopted.
            case LeaseLoopChanged(has_ended=False) if self.run in ("", event.run):
                self._open(event)
            case LeaseGranted():  # A grant from an earlier run also consumes its token.
                self.latest_token = max(self.latest_token, event.token)
                for grant in event.grants:
                    holder = grant.worker, grant.incarnation
                    if self._accepts(event.run, grant.lease, *holder):
                        self._edit(grant.lease).grant(holder, event.token, grant.shards)
            case ShardsReported():
                if self._accepts(event.run, event.lease, event.worker, event.incarnation):
                    self.interrupted_shards.pop(event.worker, None)  # It runs a loop again.
                    self._edit(event.lease).report(event)
                    if event.left:
                        self._release(event.worker, event.incarnation, [event.lease])
            case ShardsRequeued() if event.lease in self.leases:
                self._edit(event.lease).retry_failed(event.shards)
            case _:
                self._apply_liveness(event)

    def _apply_while_restoring(self, event: Event) -> None:
        match event:
            case ShardsRestored(opened=opened):
                self._enter_restored_run(event.run)
                known = self.leases.setdefault(opened.lease, _new_lease(opened))
                is_other = _describe_mismatch(known.opened, opened)
                if event.is_reset or is_other:
                    self.leases[opened.lease] = _new_lease(opened)
                # Readers notice a reset by an empty lease, even if its file was damaged.
                if event.is_reset or not is_other:
                    self._edit(opened.lease).restore(event)
            case LeasesRestored(term=self.term):
                self._enter_restored_run(self.run)
                deferred, self.deferred, self.is_restoring = self.deferred, [], False
                for each in deferred:
                    self.apply(each)
            case _ if self.deferred or isinstance(event, LeaseLoopChanged):
                self.deferred.append(event)

    def _enter_restored_run(self, run: str) -> None:
        if run != self.restored_run:
            self.restored_run = run
            self._resume()

    def _apply_liveness(self, event: Event) -> None:
        match event:
            case WorkerFailed():  # The process may still be running, so it is not marked as dead.
                self._release(event.worker, event.incarnation, self.leases)
                self._resolve_interruption(event.worker, event.error)
            case WorkerDying():
                self._mark_dead(event.worker, event.incarnation)
            case WorkerExited():
                self._mark_dead(event.worker, event.incarnation)
                self._resolve_interruption(event.worker, _describe_failure(event))
            case WorkerStarted():  # A new incarnation proves that all earlier ones have exited.
                self._mark_dead(event.worker, event.incarnation - 1)
            # A worker keeps its shards in uninterruptible sleep, such as a slow disk read.
            case ProcessStateChanged() if event.is_stopped or not event.is_stuck:
                self._set_reassignable(lambda name, _: name == event.worker, to=event.is_stopped)
            case AgentLeft() | AgentJoined(is_reregistration=False):
                self._set_reassignable(lambda name, _: self.nodes.get(name) == event.node, to=True)
            case WorldChanged(mode="ring") if event.removed:
                self._set_reassignable(lambda name, _: name in event.removed, to=True)

    def _edit(self, name: str) -> LeaseState:
        lease = self.leases[name] = _copy(self.leases[name])
        return lease

    def _accepts(self, run: str, lease: str, worker: str, incarnation: int) -> bool:
        is_alive = incarnation > self.dead_incarnations.get(worker, 0)
        return is_alive and run == self.run and lease in self.leases

    def _start_run(self, event: JobSubmitted) -> None:
        term, first_term = event.term or 0, event.first_lease_term
        if first_term and (self.first_term or first_term < term):
            # A machine may return with a log that has missed the terms of other machines.
            is_current = (self.first_term, self.term) == (first_term, term - 1)
            keeps_leases = is_current and not (event.continuation or self.is_restoring)
        else:
            keeps_leases = continues_leases(event, has_completed=self.outcome == "completed")
        if not keeps_leases:
            self.leases = {}
        self.is_restoring = not keeps_leases and 0 < first_term < term
        self.deferred = []
        self.term, self.first_term = term, first_term
        self.accepts_other_code = event.explicit_resume
        self.run = event.run
        self.command = repr((lifecycle.script_name(event), event.args))
        self.outcome = ""
        self.nodes = {}
        self.dead_incarnations = {}
        self.interrupted_shards = {}
        self._resume()

    def _resume(self) -> None:
        """A resumed run keeps the completed shards, and retries the failed ones."""
        for lease in map(self._edit, self.leases):
            # If an earlier run completed 95 shards and failed on 5 corrupt ones, even a correct
            # script can only fail now, so the new run inherits the success.
            lease.has_succeeded = bool(lease.completed_shards and lease.failures)
            lease.release(lambda *_: True)
            lease.retry_failed()
            lease.failures = {}
            if self.accepts_other_code:
                lease.code = {}

    def _open(self, event: LeaseLoopChanged) -> None:
        """Different items reset the lease of an earlier run, but are refused within a run."""
        self.run = event.run
        self.nodes[event.worker] = event.node
        self.interrupted_shards.pop(event.worker, None)  # It runs a loop again.
        fresh = _new_lease(event)
        opened = self.leases.setdefault(event.lease, fresh).opened
        holder = event.worker, event.incarnation
        mismatch = _describe_mismatch(opened, event)
        if mismatch and opened.run == event.run:
            self._edit(event.lease).refusals[holder] = Refusal(mismatch)
            return
        if mismatch:
            self.leases[event.lease] = fresh
        elif opened.run != event.run:
            self._edit(event.lease).opened = event
        if event.code:
            command = {COMMAND_LINE: self.command} if self.command else {}
            self._edit(event.lease).check_code(holder, event.code | command)

    def _mark_dead(self, worker: str, incarnation: int) -> None:
        if worker in self.nodes and incarnation > self.dead_incarnations.get(worker, 0):
            self.dead_incarnations[worker] = incarnation
            self._release(worker, incarnation, self.leases)

    def _release(self, worker: str, incarnation: int, names: Iterable[str]) -> None:
        for name in names:
            lease = self._edit(name)
            if held := lease.release(lambda other, its: other == worker and its <= incarnation):
                current, _ = held[0][0]  # Workers process shards in the order of their grants.
                self.interrupted_shards[worker] = name, current

    def _resolve_interruption(self, worker: str, failure: str) -> None:
        if worker in self.interrupted_shards:
            name, number = self.interrupted_shards.pop(worker)
            if failure:
                self._edit(name).count_failure(number, failure)

    def _set_reassignable(self, selects: _Selector, *, to: bool) -> None:
        for name in self.leases:
            self._edit(name).set_reassignable(selects, to=to)


def apply_event(state: Leases, event: Event) -> Leases:
    """Return a job's leases after one event, or the same object if the job does not use any."""
    starts_use = isinstance(event, JobSubmitted | JobFinished | LeaseLoopChanged | LeaseGranted)
    if state.leases or state.is_restoring or starts_use:
        state = _copy(state)
        state.apply(event)
    return state


def continues_leases(spec: JobSubmitted, *, has_completed: bool) -> bool:
    """Return whether a run keeps the leases of the previous one, which may have completed."""
    resumes = spec.resume or spec.explicit_resume
    return not spec.fresh and (resumes or not has_completed)


def _new_lease(opened: LeaseLoopChanged) -> LeaseState:
    return LeaseState(opened, union(((0, opened.shards * opened.epochs),)))


def _copy(state: _State) -> _State:
    """Copy a dataclass and the containers in its fields, but not their items."""
    return type(state)(*map(copy.copy, vars(state).values()))


def _describe_mismatch(opened: LeaseLoopChanged, other: LeaseLoopChanged) -> str:
    for name in ("items", "size", "epochs", "shards"):
        ours, theirs = getattr(opened, name), getattr(other, name)
        if ours != theirs:
            unit = "items per shard" if name == "size" else name
            return f"the lease has {ours} {unit}, but this worker has {theirs}"
    if opened.source and other.source and opened.source != other.source:
        return "this worker has different items or a different item order"
    return ""


def _describe_failure(event: WorkerExited) -> str:
    """Return why a worker has failed, or "" if it has succeeded or the cause was external."""
    if event.expected or event.code in EXTERNAL_EXIT_CODES:
        return ""
    if event.out_of_memory:
        return "out of memory"
    if -event.code in _CRASH_SIGNALS:
        return event.signal or f"signal {-event.code}"
    return f"exit code {event.code}" if event.code > 0 else ""
