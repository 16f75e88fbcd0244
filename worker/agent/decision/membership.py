"""The agent's handling of events from the membership service.

These events admit, evict, reject or replace the node's workers, change their number, or quarantine
the node.

A record's `phase` describes the process: it is `alive` until the agent starts to stop it.
Independently, its `participation` describes the membership:

    State     role             evicted_at   Entered in
    joining   None             None         `on_registered`
    member    active or spare  None         `on_world`
    evicted   None             a time       `_on_evicted`

`evicted_at` starts a timer, after which `replace_evicted` kills and restarts a process that is
still `alive`. Clearing the field cancels that timer.
"""

from __future__ import annotations

from dataclasses import replace

from reknit._utils.formatting import format_count
from reknit.events import (
    LeaseLoopChanged,
    NodeQuarantined,
    TargetsSet,
    WorkerRefused,
    WorkerRegistered,
    WorkerUnreachable,
    WorldChanged,
)

from .actions import PrintMessage, Watch
from .shutdown import kill, request_exit, request_exit_all
from .state import AgentDecision, AgentState, add_worker
from .worker_record import WorkerRecord

# --- Admission, eviction and scaling ---


def on_world(state: AgentState, world: WorldChanged, now: float) -> AgentDecision:
    """Record which local workers are in a new membership, and which were evicted."""
    if world.run != state.run:
        return AgentDecision(state)
    decision = AgentDecision(replace(state, is_ring_training=world.status == "running"))
    local = {
        (member.worker, member.pid): member for member in world.members if member.node == state.node
    }
    for record in state.records:
        member = local.get((record.worker, record.pid))
        if member is not None:
            admitted = record.with_participation(role=member.role, evicted_at=None)
            decision = decision.with_record(admitted)
        elif record.participation.is_member and world.status != "finished":
            decision = decision.chain(_on_evicted, record, world, now)
    return decision


def on_targets(state: AgentState, event: TargetsSet, now: float) -> AgentDecision:
    """Start or drain workers to reach the count that the membership service has set."""
    if event.run != state.run:
        return AgentDecision(state)
    target = event.targets.get(state.node)
    if target is None or target == state.target_workers:
        return AgentDecision(state)
    state = replace(state, target_workers=target, target_reason=event.reason)
    return _scale_to_target(state, target, event.spares, now)


def on_registered(state: AgentState, event: WorkerRegistered) -> AgentDecision:
    """Record that a local worker has requested admission, and start monitoring its process."""
    record = state.living_record(event.worker, pid=event.pid)
    if record is None or event.node != state.node:
        return AgentDecision(state)
    record = replace(record, ever_registered=True).with_participation(registered=True)
    # A registration that is repeated after a log loss is not a rejoin.
    if event.incarnation > record.incarnation:
        record = replace(record, incarnation=event.incarnation).with_participation(
            role=None, evicted_at=None
        )
    return AgentDecision(state.with_record(record), (Watch(record.worker),))


def on_leasing(state: AgentState, event: LeaseLoopChanged) -> AgentDecision:
    """Record that a local worker has started or finished processing leased shards."""
    record = state.living_record(event.worker)
    if record is None or event.incarnation < record.incarnation:
        return AgentDecision(state)
    if event.has_ended:
        return AgentDecision(state.with_record(record.with_participation(leasing=False)))
    return AgentDecision(
        state.with_record(record.with_participation(leasing=True)), (Watch(record.worker),)
    )


def on_refused(state: AgentState, event: WorkerRefused, now: float) -> AgentDecision:
    """Report that the job rejected this node or a worker, and stop it if that is permanent."""
    if event.worker == state.node:  # The field holds a node's name if a whole node is rejected.
        return _on_node_refused(state, event, now)
    return _on_worker_refused(state, event, now)


def _on_node_refused(state: AgentState, event: WorkerRefused, now: float) -> AgentDecision:
    message = PrintMessage(f"{state.node} was rejected by the job: {event.reason}")
    if not event.final:
        return AgentDecision(state, (message,))
    state = replace(
        state,
        phase="draining",
        exit_reason=f"rejected: {event.reason}",
        exit_code=1,
        root_cause=message.text,
    )
    decision = request_exit_all(state, now, state.config.grace, "rejected by the job")
    return decision.preceded_by(message)


def _on_worker_refused(state: AgentState, event: WorkerRefused, now: float) -> AgentDecision:
    refused = state.living_record(event.worker)
    if refused is None or event.incarnation < refused.incarnation:
        return AgentDecision(state)
    message = PrintMessage(f"{event.worker} was rejected by the job: {event.reason}")
    if not event.final:
        return AgentDecision(state, (message,))
    # The script also receives the rejection and exits with that error, so only set a deadline.
    record = replace(refused, refusal_reason=event.reason).with_participation(evicted_at=None)
    if record.phase == "alive":
        record = replace(
            record,
            phase="ending",
            deadline=now + state.config.grace,
            stop_reason="rejected by the job",
        )
    return AgentDecision(state.with_record(record).with_root_cause(message.text), (message,))


def on_declared_lost(state: AgentState, event: WorkerUnreachable, now: float) -> AgentDecision:
    """Replace a worker that was declared lost during a network partition.

    The membership service declares only joining workers lost. It evicts members instead.
    """
    record = state.record_in_phase(event.worker, "alive")
    if record is None or event.incarnation < record.incarnation:
        return AgentDecision(state)
    return kill(
        state, record, now, "it was declared lost while this node was unreachable", respawn=True
    )


def replace_evicted(state: AgentState, now: float) -> AgentDecision:
    """Replace evicted workers that have not rejoined within the eviction grace period."""
    decision = AgentDecision(state)
    for record in state.records:
        if record.phase != "alive" or record.participation.evicted_at is None:
            continue
        if now - record.participation.evicted_at > state.config.evict_grace:
            reason = f"it was evicted and did not rejoin within {state.config.evict_grace:g} s"
            decision = decision.chain(kill, record, now, reason, respawn=True)
    return decision


def _on_evicted(
    state: AgentState, record: WorkerRecord, world: WorldChanged, now: float
) -> AgentDecision:
    """Start the period in which a worker that was removed from the membership may rejoin."""
    record = record.with_participation(role=None)
    if record.phase != "alive" or record.is_departing:
        return AgentDecision(state.with_record(record))
    state = state.with_record(record.with_participation(evicted_at=now))
    if record.error or record.participation.dying:
        # The process cannot rejoin. It has the grace period to exit, and its exit is reported.
        return AgentDecision(state)
    reason = world.reason or "no reason given"
    message = PrintMessage(
        f"{record.worker} was evicted in generation {world.generation} "
        f"({reason}); if it is still running, it has "
        f"{state.config.evict_grace:g} s to rejoin"
    )
    return AgentDecision(state, (message,))


def _replacement_chains(state: AgentState) -> dict[str, list[WorkerRecord]]:
    """Group each wanted worker with the successors that `start_replacement` has started for it.

    If B is to replace A, and C has no successor, the result is `{"A": [A, B], "C": [C]}`.
    """
    predecessors = {
        record.successor: record
        for record in state.wanted_records
        if record.successor is not None and record.phase == "alive"
    }
    chains: dict[str, list[WorkerRecord]] = {}
    for record in state.wanted_records:
        if record.successor is None:
            chain = [record]
            while predecessor := predecessors.get(chain[0].worker):
                chain.insert(0, predecessor)
            chains[chain[0].worker] = chain
    return chains


def _scale_to_target(state: AgentState, target: int, spares: int, now: float) -> AgentDecision:
    """Add or stop workers. A worker and its successors count as one, and are stopped together."""
    chains = _replacement_chains(state)
    # The oldest worker represents the chain, because it still trains while its successors join.
    current = [chain[0] for chain in chains.values()]

    decision = AgentDecision(state)
    for oldest in _select_for_removal(current, len(current) - target, spares):
        for record in chains[oldest.worker]:
            decision = decision.chain(_remove_worker, record, now)
    for _ in range(target - len(current)):
        state, _worker = add_worker(decision.state, now)
        decision = AgentDecision(state, decision.actions)
    return decision.then(
        PrintMessage(
            f"scaling {state.node} to {format_count(target, 'worker')} (was {len(current)})"
        )
    )


def _remove_worker(state: AgentState, record: WorkerRecord, now: float) -> AgentDecision:
    unwanted = replace(record, wanted=False, successor=None)
    return request_exit(state, unwanted, now, state.config.grace, "the job was scaled down")


def _select_for_removal(
    current: list[WorkerRecord], number: int, spares: int
) -> list[WorkerRecord]:
    """Choose `number` workers to remove from a job that should keep `spares` spare workers.

    The order of removal is: joining workers, surplus spare workers, active workers, and the
    remaining spare workers.
    """
    joining = [record for record in current if not record.participation.is_member]
    members = [record for record in current if record.participation.is_member]
    active = [record for record in members if record.participation.role == "active"]
    spare_workers = [record for record in members if record.participation.role == "spare"]

    candidates: list[WorkerRecord] = []
    for group in (joining, spare_workers[spares:], active, spare_workers[:spares]):
        candidates.extend(reversed(group))
    return candidates[: max(0, number)]


# --- Proactive replacement ---
# The successor syncs like any joining worker, and waits as a spare if the job is at its maximum
# size. Once the successor is a member, the old worker is asked to leave at a step boundary. If the
# successor fails to join, the old worker stays.


def start_replacement(
    state: AgentState, record: WorkerRecord, now: float, reason: str
) -> AgentDecision:
    """Start a new worker that will replace a running worker."""
    if state.phase != "running":
        return AgentDecision(state)
    if record.successor is not None or record.phase != "alive":
        return AgentDecision(state)
    state, successor = add_worker(state, now)
    message = PrintMessage(f"starting {successor} to replace {record.worker}: {reason}")
    return AgentDecision(state.with_record(replace(record, successor=successor)), (message,))


def advance_replacements(state: AgentState, now: float) -> AgentDecision:
    """Gracefully stop each worker whose replacement has joined the job.

    If the replacement failed, keep the worker.
    """
    decision = AgentDecision(state)
    if state.phase != "running":
        return decision
    for record in state.records:
        if record.successor is None or record.phase != "alive":
            continue
        successor = state.record(record.successor)
        if successor is None or not successor.is_living_or_scheduled:
            message = PrintMessage(
                f"keeping {record.worker}: its replacement {record.successor} failed to join"
            )
            decision = decision.with_record(replace(record, successor=None)).then(message)
            if successor is not None:
                # The node no longer needs the successor, so its failure must not count.
                decision = decision.with_record(replace(successor, wanted=False, result=None))
            continue

        # The phase check excludes a previous process with the same ID that is still leaving.
        has_joined = successor.phase == "alive" and successor.participation.is_member
        if has_joined and state.is_ring_training:
            reason = f"replaced by {record.successor}"
            decision = decision.chain(request_exit, record, now, state.config.grace, reason)
    return decision


# --- Quarantine ---
# Running workers are not affected. If training has not started or is paused, the agent still starts
# workers, because the run may need this node to continue, and the membership service then admits
# those workers.


def on_quarantined(
    state: AgentState, event: NodeQuarantined, broker_clock_offset: float, now: float
) -> AgentDecision:
    """Record a quarantine for repeated failures, which blocks new workers while the ring trains.

    `broker_clock_offset` is the broker's clock minus the agent's monotonic clock, in seconds. A
    quarantine for an unstable connection (cause `flapping`) is ignored, because the node's workers
    are healthy and can sync state in the meantime.
    """
    is_for_this_node = event.node == state.node and event.run == state.run
    if not is_for_this_node or event.cause != "failing":
        return AgentDecision(state)
    # Limit the wait to the quarantine's full duration, in case the broker's clock was set back.
    remaining = min(event.until - broker_clock_offset - now, event.seconds)
    if remaining <= 0.0:
        return AgentDecision(state)
    message = PrintMessage(
        f"{state.node} is quarantined for {remaining:.0f} s ({event.reason}); no workers start "
        "on it until then"
    )
    return AgentDecision(replace(state, quarantined_until=now + remaining), (message,))


def expire_quarantine(state: AgentState, now: float) -> AgentDecision:
    """Lift the node's quarantine if it has expired."""
    if state.quarantined_until is None or now < state.quarantined_until:
        return AgentDecision(state)
    message = PrintMessage(f"{state.node} is no longer quarantined; starting workers again")
    return AgentDecision(replace(state, quarantined_until=None), (message,))


def quarantine_blocks_forks(state: AgentState) -> bool:
    """Return whether the node's quarantine would keep a new worker from being admitted."""
    return state.quarantined_until is not None and state.is_ring_training
