"""Derives the state of a job's leases from the event log. All functions are pure.

A *lease* is the work queue behind one `reknit.lease` loop, and a *shard* is a group of its items.
The module `lease` has the transitions of a single lease. This module applies them when workers
request or report shards, when workers fail, and when a new run starts.

Assignments have no timeout, because agents report the failures of their workers. The shards of a
worker that has exited are requeued immediately. If the worker may still be alive, for example
because its node is unreachable, its shards become available to other workers, but its results are
accepted until the shards are reassigned.

A shard can be released before the cause is known. For example, a script raises on shard 3:

1. The worker leaves its loop, and publishes `ShardsReported` with `left` set. Shard 3 is requeued,
   and is remembered in `Leases.interrupted_shards`.
2. `WorkerFailed` reports the exception, which counts as one failed try of shard 3. After an exit
   with an external cause, such as a preemption, the shard would keep all its tries.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import NamedTuple

from reknit._utils.errors import EXTERNAL_EXIT_CODES
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Event,
    JobFinished,
    JobSubmitted,
    LeaseGranted,
    LeaseLoopChanged,
    ProcessStateChanged,
    ShardsReported,
    ShardsRequeued,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerStarted,
    WorldChanged,
)
from reknit.job.run import lifecycle

from .lease import (
    Holder,
    LeaseState,
    apply_grant,
    apply_report,
    count_failure,
    describe_mismatch,
    new_lease,
    release_holders,
    requeue_failed,
    set_reassignable,
)

LEASE_AREAS = ("job", "node", "worker", "world", "lease", "work")
"""The event categories that `apply_event` needs."""
_CRASH_EXIT_CODES = frozenset({-4, -6, -7, -8, -11})
"""Exit codes of processes that crashed with SIGILL, SIGABRT, SIGBUS, SIGFPE or SIGSEGV."""


class InterruptedShard(NamedTuple):
    """The shard that a worker was processing when it stopped."""

    lease: str
    number: int


@dataclasses.dataclass(frozen=True, slots=True)
class Leases:
    """All leases of a job's latest run, including those carried over from earlier runs."""

    run: str = ""
    # The run's outcome; empty until the run ends.
    outcome: str = ""
    leases: Mapping[str, LeaseState] = dataclasses.field(default_factory=dict)
    # Fencing token of the job's latest grant.
    latest_token: int = 0
    # The node of each worker that uses leases.
    nodes: Mapping[str, str] = dataclasses.field(default_factory=dict)
    # Highest dead incarnation of each worker.
    dead_incarnations: Mapping[str, int] = dataclasses.field(default_factory=dict)
    # The interrupted shard of each worker, kept until the cause is known.
    interrupted_shards: Mapping[str, InterruptedShard] = dataclasses.field(default_factory=dict)

    @property
    def current_leases(self) -> dict[str, LeaseState]:
        """The leases that workers have opened in the latest run, by name."""
        return {name: lease for name, lease in self.leases.items() if lease.opened.run == self.run}

    def is_dead(self, worker: str, incarnation: int) -> bool:
        """Return whether a worker process is known to have died."""
        return incarnation <= self.dead_incarnations.get(worker, 0)


def apply_event(state: Leases, event: Event) -> Leases:
    """Return a job's leases after one event, or the same object if the event has no effect."""
    match event:
        case JobSubmitted() if lifecycle.is_run_start(event, state.run, over=bool(state.outcome)):
            state = _reset_for_new_run(state, event)
        case JobFinished() if lifecycle.is_run_end(event, state.run, over=bool(state.outcome)):
            state = dataclasses.replace(state, outcome=event.outcome)
        # After the loss of the event log, no run is known, so the event's run is adopted.
        case LeaseLoopChanged() if event.run == state.run or not state.run:
            if not event.has_ended:  # `ShardsReported.left` handles the end of a loop.
                state = _on_opened(dataclasses.replace(state, run=event.run), event)
        case LeaseGranted():  # A grant from an earlier run also consumes its token.
            state = _on_granted(state, event)
        case ShardsReported() if event.run == state.run and event.lease in state.leases:
            state = _on_reported(state, event)
        case ShardsRequeued() if event.lease in state.leases:
            numbers = event.shards or None  # An event without shards requeues all failed ones.
            lease = requeue_failed(state.leases[event.lease], numbers)
            state = _with_lease(state, event.lease, lease)
        case _ if state.leases:
            state = _apply_liveness_event(state, event)
    return state


def _apply_liveness_event(state: Leases, event: Event) -> Leases:
    """Requeue the shards of failed workers, and make those of unresponsive ones reassignable."""
    match event:
        case WorkerFailed():  # The process may still be running, so it is not marked as dead.
            state = _requeue_worker_shards(state, event.worker, event.incarnation)
            state = _resolve_interrupted_shard(state, event.worker, event.error)
        case WorkerDying():
            state = _release_dead_worker(state, event.worker, event.incarnation)
        case WorkerExited():
            state = _release_dead_worker(state, event.worker, event.incarnation)
            state = _resolve_interrupted_shard(state, event.worker, _describe_worker_failure(event))
        case WorkerStarted():
            # A new incarnation proves that all earlier ones have exited.
            state = _release_dead_worker(state, event.worker, event.incarnation - 1)
        case ProcessStateChanged() if event.is_stopped or not event.is_stuck:
            # The process is stopped (SIGSTOP), which makes its shards reassignable, or runs again,
            # which reverts that. The guard excludes the third state, uninterruptible sleep: a
            # worker keeps its shards during a slow disk read.
            is_stopped = event.is_stopped
            state = _set_reassignable_in_all_leases(
                state, lambda holder: holder.worker == event.worker, is_reassignable=is_stopped
            )
        case AgentLeft() | AgentJoined(is_reregistration=False):
            state = _set_reassignable_in_all_leases(
                state,
                lambda holder: state.nodes.get(holder.worker) == event.node,
                is_reassignable=True,
            )
        case WorldChanged(mode="ring") if event.removed:
            state = _set_reassignable_in_all_leases(
                state, lambda holder: holder.worker in event.removed, is_reassignable=True
            )
    return state


def _with_lease(state: Leases, name: str, lease: LeaseState) -> Leases:
    return dataclasses.replace(state, leases={**state.leases, name: lease})


def _reset_for_new_run(state: Leases, event: JobSubmitted) -> Leases:
    """Reset the leases for a new run.

    A resumed run keeps the completed shards and retries the failed ones.
    """
    has_work_to_resume = state.outcome != "completed" or event.resume
    if event.fresh or not has_work_to_resume:
        return Leases(event.run, latest_token=state.latest_token)

    kept = {}
    for name, lease in state.leases.items():
        # The end of the earlier run does not count as a failure of the interrupted shards.
        released, _ = release_holders(lease, lambda _holder: True)
        # Repeated failures without `has_succeeded` fail the run as a broken script. If an earlier
        # run completed 95 shards and failed on 5 corrupt ones, even a correct script can only fail
        # now. The new run therefore inherits the success if there are failures to retry.
        has_succeeded = bool(lease.completed_shards and lease.failures)
        kept[name] = dataclasses.replace(
            requeue_failed(released), failures={}, has_succeeded=has_succeeded
        )
    return Leases(event.run, leases=kept, latest_token=state.latest_token)


def _on_opened(state: Leases, event: LeaseLoopChanged) -> Leases:
    """Register a worker with a lease, which the first worker creates.

    If the worker's items differ from those of an earlier run, the lease starts from scratch. If
    they differ from those of the current run, the worker is refused.
    """
    lease = state.leases.get(event.lease)
    holder = Holder(event.worker, event.incarnation)
    state = dataclasses.replace(state, nodes={**state.nodes, event.worker: event.node})
    state = _without_interrupted_shard(state, event.worker)  # The worker runs a loop again.
    if lease is None:
        return _with_lease(state, event.lease, new_lease(event))

    mismatch = describe_mismatch(lease.opened, event)
    if lease.opened.run != event.run:
        lease = new_lease(event) if mismatch else dataclasses.replace(lease, opened=event)
    elif mismatch:
        lease = dataclasses.replace(
            lease, refusal_reasons={**lease.refusal_reasons, holder: mismatch}
        )
    return _with_lease(state, event.lease, lease)


def _on_granted(state: Leases, event: LeaseGranted) -> Leases:
    """Apply the grants to live workers of the current run, and advance the fencing token."""
    leases = dict(state.leases)
    grants = event.grants if event.run == state.run else ()
    for grant in grants:
        if grant.lease in leases and not state.is_dead(grant.worker, grant.incarnation):
            leases[grant.lease] = apply_grant(leases[grant.lease], grant, event.token)
    return dataclasses.replace(
        state, leases=leases, latest_token=max(state.latest_token, event.token)
    )


def _on_reported(state: Leases, event: ShardsReported) -> Leases:
    """Apply a worker's report, and release its shards if it has left the loop.

    Its current shard is remembered, because a later event may show that the worker has failed on
    it.
    """
    if state.is_dead(event.worker, event.incarnation):
        return state  # The worker is dead, and its shards have been released.
    holder = Holder(event.worker, event.incarnation)
    state = _without_interrupted_shard(state, event.worker)  # The worker runs a loop again.
    lease = apply_report(state.leases[event.lease], event)
    state = _with_lease(state, event.lease, lease)
    if event.left:
        state = _requeue_shards(state, event.lease, event.worker, lambda other: other == holder)
    return state


def _requeue_shards(
    state: Leases, name: str, worker: str, matches: Callable[[Holder], bool]
) -> Leases:
    """Release a worker's shards in one lease, and remember the one that it was processing.

    `matches` selects the incarnations of `worker`.
    """
    lease, shard_by_holder = release_holders(state.leases[name], matches)
    state = _with_lease(state, name, lease)
    if not shard_by_holder:
        return state
    shard = InterruptedShard(name, next(iter(shard_by_holder.values())))
    return dataclasses.replace(
        state, interrupted_shards={**state.interrupted_shards, worker: shard}
    )


def _without_interrupted_shard(state: Leases, worker: str) -> Leases:
    shards = {other: shard for other, shard in state.interrupted_shards.items() if other != worker}
    return dataclasses.replace(state, interrupted_shards=shards)


def _release_dead_worker(state: Leases, worker: str, incarnation: int) -> Leases:
    """Requeue a dead worker's shards, and ignore any further reports from that process."""
    if worker not in state.nodes or state.is_dead(worker, incarnation):
        return state
    return dataclasses.replace(
        _requeue_worker_shards(state, worker, incarnation),
        dead_incarnations={**state.dead_incarnations, worker: incarnation},
    )


def _requeue_worker_shards(state: Leases, worker: str, incarnation: int) -> Leases:
    """Release the shards of a worker's processes up to `incarnation` in all leases."""

    def matches(holder: Holder) -> bool:
        return holder.worker == worker and holder.incarnation <= incarnation

    for name in state.leases:
        state = _requeue_shards(state, name, worker, matches)
    return state


def _resolve_interrupted_shard(state: Leases, worker: str, reason: str | None) -> Leases:
    """Forget the shard that a worker was processing. With a `reason`, count it as a failure."""
    if worker not in state.interrupted_shards:
        return state
    name, shard = state.interrupted_shards[worker]
    state = _without_interrupted_shard(state, worker)
    if not reason:
        return state
    return _with_lease(state, name, count_failure(state.leases[name], shard, reason))


def _describe_worker_failure(event: WorkerExited) -> str | None:
    """Describe why a worker process failed; None if it succeeded or the cause was external."""
    if event.expected or event.code in EXTERNAL_EXIT_CODES:
        return None
    if event.out_of_memory:
        return "out of memory"
    if event.code in _CRASH_EXIT_CODES:
        return event.signal or f"signal {-event.code}"
    return f"exit code {event.code}" if event.code > 0 else None


def _set_reassignable_in_all_leases(
    state: Leases, matches: Callable[[Holder], bool], *, is_reassignable: bool
) -> Leases:
    leases = {
        name: set_reassignable(lease, matches, is_reassignable=is_reassignable)
        for name, lease in state.leases.items()
    }
    return dataclasses.replace(state, leases=leases)
