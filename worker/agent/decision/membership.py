"""The agent's handling of events from the membership service.

These events admit, evict, reject or replace the node's workers, change their number, or quarantine
the node.
"""

from __future__ import annotations

from dataclasses import replace

from reknit._utils.formatting import format_count
from reknit.events import (
    NodeQuarantined,
    TargetsSet,
    WorkerLeasing,
    WorkerRefused,
    WorkerRegistered,
    WorkerUnreachable,
    WorldChanged,
)

from .shutdown import kill, request_exit, request_exit_all
from .state import Decision, Report, State, Watch, WorkerRecord, add_worker

# -------------------------------------------------------------------------------------- Admission, eviction and scaling


UNKNOWN_TARGET = -1
"""Placeholder for an unknown target worker count.

It differs from all valid counts, so the next target is applied.
"""


def on_world(state: State, world: WorldChanged, now: float) -> Decision:
    """Record which local workers are in a new membership, and which were evicted."""
    if world.run != state.run:
        return Decision(state)
    decision = Decision(replace(state, training=world.status == "running"))
    here = {(m.worker, m.pid): m.role for m in world.members if m.node == state.node}
    for record in decision.state.records:
        if (record.worker, record.pid) in here:
            spare = here[record.worker, record.pid] == "spare"
            inside = replace(record, member=True, spare=spare, evicted_at=None)
            decision = Decision(decision.state.with_record(inside), decision.do)
        elif record.member and world.status != "finished":
            decision = _on_evicted(decision.state, record, world, now).onto(decision.do)
    return decision


def on_targets(state: State, event: TargetsSet, now: float) -> Decision:
    """Start or drain workers to reach the count that the membership service has set for this node."""
    target = event.targets.get(state.node)
    if event.run != state.run or target is None or target == state.target:
        return Decision(state)
    return _scale_to_target(
        replace(state, target=target, target_reason=event.reason), target, event.spares, now
    )


def on_registered(state: State, event: WorkerRegistered) -> Decision:
    """Record that a local worker has requested admission to the job, and start monitoring its process."""
    record = state.record(event.worker)
    if record is None or event.node != state.node or event.pid != record.pid or not record.living:
        return Decision(state)
    record = replace(record, registered=True, ever_registered=True)
    # A registration that is repeated after a log loss is not a rejoin.
    if event.incarnation > record.incarnation:
        record = replace(record, member=False, evicted_at=None, incarnation=event.incarnation)
    return Decision(state.with_record(record), (Watch(record.worker),))


def on_leasing(state: State, event: WorkerLeasing) -> Decision:
    """Record that a local worker has started or finished processing work items from the shard queue."""
    record = state.record(event.worker)
    if record is None or not record.living or event.incarnation < record.incarnation:
        return Decision(state)
    watched = () if event.over else (Watch(record.worker),)
    return Decision(state.with_record(replace(record, leasing=not event.over)), watched)


def on_refused(state: State, event: WorkerRefused, now: float) -> Decision:
    """Report that the job rejected this node or one of its workers, and stop them if the rejection is permanent."""
    if event.worker == state.node:
        message = Report(f"{state.node} was rejected by the job: {event.reason}")
        if not event.final:
            return Decision(state, (message,))
        state = replace(
            state, mode="draining", why=f"rejected: {event.reason}", code=1, root=message.text
        )
        return request_exit_all(state, now, state.grace, "rejected by the job").onto((message,))
    refused = state.record(event.worker)
    if refused is None or not refused.living or event.incarnation < refused.incarnation:
        return Decision(state)
    message = Report(f"{event.worker} was rejected by the job: {event.reason}")
    if not event.final:
        return Decision(state, (message,))
    # The script also receives the rejection and exits with that error, so only set a deadline.
    record = replace(refused, refused=event.reason, evicted_at=None)
    if record.phase == "alive":
        record = replace(
            record, phase="ending", deadline=now + state.grace, why="rejected by the job"
        )
    return Decision(replace(state.with_record(record), root=state.root or message.text), (message,))


def on_declared_lost(state: State, event: WorkerUnreachable, now: float) -> Decision:
    """Replace a joining worker that the membership service declared lost during a network partition."""
    record = state.record(event.worker)
    if record is None or record.phase != "alive" or event.incarnation < record.incarnation:
        return Decision(state)
    return kill(
        state, record, now, "it was declared lost while this node was unreachable", respawn=True
    )


def replace_evicted(state: State, now: float) -> Decision:
    """Replace evicted workers that have not rejoined within the eviction grace period."""
    decision = Decision(state)
    for record in state.records:
        if (
            record.phase == "alive"
            and record.evicted_at is not None
            and now - record.evicted_at > state.evict_grace
        ):
            why = f"it was evicted and did not rejoin within {state.evict_grace:g} s"
            decision = kill(decision.state, record, now, why, respawn=True).onto(decision.do)
    return decision


def _on_evicted(state: State, record: WorkerRecord, world: WorldChanged, now: float) -> Decision:
    record = replace(record, member=False)
    if record.phase != "alive" or record.finished or record.leaving:
        return Decision(state.with_record(record))
    state = state.with_record(replace(record, evicted_at=now))
    if record.error or record.dying:
        # The process cannot rejoin. It has the grace period to exit, and its exit is reported.
        return Decision(state)
    message = Report(
        f"{record.worker} was evicted in generation {world.generation} "
        f"({world.reason or 'no reason given'}); if it is still running, it has "
        f"{state.evict_grace:g} s to rejoin"
    )
    return Decision(state, (message,))


def _scale_to_target(state: State, target: int, spares: int, now: float) -> Decision:
    kept = [p for p in state.records if p.wanted and not p.successor]
    decision = Decision(state)
    for record in _select_for_removal(kept, len(kept) - target, spares):
        unwanted = replace(record, wanted=False)
        stopping = request_exit(
            decision.state.with_record(unwanted),
            unwanted,
            now,
            state.grace,
            "the job was scaled down",
        )
        decision = stopping.onto(decision.do)
    for _ in range(target - len(kept)):
        decision = Decision(add_worker(decision.state, now)[0], decision.do)
    return decision.then(
        Report(f"scaling {state.node} to {format_count(target, 'worker')} (was {len(kept)})")
    )


def _select_for_removal(kept: list[WorkerRecord], number: int, spares: int) -> list[WorkerRecord]:
    """Choose the workers to remove in a scale-down.

    The order of removal is: joining workers, surplus spare workers, active workers, and the
    remaining spare workers.
    """
    spare_workers = [p for p in kept if p.member and p.spare]
    stay = spare_workers[:spares]

    def priority(record: WorkerRecord) -> int:
        if not record.member:
            return 0
        return 3 if record in stay else 1 if record in spare_workers else 2

    last_first = kept[::-1]
    return sorted(last_first, key=priority)[: max(0, number)]


# ------------------------------------------------------------------------------------------------ Proactive replacement
# The successor syncs like any joining worker, and waits as a spare if the job is at its maximum
# size. Once the successor is a member, the old worker is asked to leave at a step boundary. If the
# successor fails to join, the old worker stays.


def start_replacement(state: State, record: WorkerRecord, now: float, why: str) -> Decision:
    """Start a new worker that will replace a running worker."""
    if record.successor or record.phase != "alive" or state.mode != "running":
        return Decision(state)
    state, successor = add_worker(state, now)
    message = Report(f"starting {successor} to replace {record.worker}: {why}")
    return Decision(state.with_record(replace(record, successor=successor)), (message,))


def advance_replacements(state: State, now: float) -> Decision:
    """Gracefully stop each worker whose replacement has joined the job.

    If the replacement failed, keep the worker.
    """
    decision = Decision(state)
    for record in state.records:
        if not record.successor or record.phase != "alive" or state.mode != "running":
            continue
        successor = state.record(record.successor)
        if successor is None or not successor.busy:
            message = Report(
                f"keeping {record.worker}: its replacement {record.successor} failed to join"
            )
            after = decision.state.with_record(replace(record, successor=""))
            if successor is not None:
                after = after.with_record(replace(successor, wanted=False, result=""))
            decision = Decision(after, (*decision.do, message))
        # The phase check excludes a previous process with the same ID that is still leaving.
        elif successor.phase == "alive" and successor.member and state.training:
            why = f"replaced by {record.successor}"
            decision = request_exit(decision.state, record, now, state.grace, why).onto(decision.do)
    return decision


# ----------------------------------------------------------------------------------------------------------- Quarantine
# Running workers are not affected. If training has not started or is paused, the agent still starts
# workers, because the run may need this node to continue, and the membership service then admits
# it.


def on_quarantined(state: State, event: NodeQuarantined, ahead: float, now: float) -> Decision:
    """Stop starting workers while the membership service quarantines this node for repeated failures.

    `ahead` is the broker's clock minus the agent's monotonic clock, in seconds. A quarantine for an
    unstable connection (cause `flapping`) is ignored, because the node's workers are healthy and
    can sync state in the meantime.
    """
    if event.node != state.node or event.run != state.run or event.cause != "failing":
        return Decision(state)
    # Limit the wait to the quarantine's full duration, in case the broker's clock was set back.
    left = min(event.until - ahead - now, event.seconds)
    if left <= 0.0:
        return Decision(state)
    message = Report(
        f"{state.node} is quarantined for {left:.0f} s ({event.reason}); no workers start on it "
        "until then"
    )
    return Decision(replace(state, quarantined_until=now + left), (message,))


def expire_quarantine(state: State, now: float) -> Decision:
    """Lift the node's quarantine if it has expired."""
    if state.quarantined_until == 0.0 or now < state.quarantined_until:
        return Decision(state)
    message = Report(f"{state.node} is no longer quarantined; starting workers again")
    return Decision(replace(state, quarantined_until=0.0), (message,))


def quarantine_blocks_forks(state: State) -> bool:
    """Return whether a worker started now would be denied admission because the node is quarantined."""
    return state.quarantined_until > 0.0 and state.training
