"""Accepts or rejects the workers that register for a job in ring mode.

A worker keeps its ID across restarts, and its *incarnation* number distinguishes its successive
lifetimes. `on_registered` handles these cases:

* The ID is new. The worker is accepted if its run configuration (`terms`) and its data match the
  job's. It then waits until a membership change admits it to the ring.
* The ID has a higher incarnation on the same node, for example because its agent has restarted it.
  The same checks apply, and the previous incarnation counts as dead. If an evicted process returns
  with a higher incarnation, that counts as a rejoin instead.
* The ID is in use by any other live process. The new worker is rejected.
* The same incarnation registers again. If it was evicted, it must sync the training state and be
  admitted again. If it is still live, only its details, such as its broker connection, are updated.
* The incarnation was already rejected, or has ended without an eviction. The event is ignored.

Accepting a worker also marks any other worker with the same address as dead.

A rejection is only recorded here, in `refusals`. The next tick publishes it as `WorkerRefused`,
which `on_refused` then receives from the event log.
"""

from __future__ import annotations

from reknit._utils import frozen
from reknit.events import WorkerRefused, WorkerRegistered
from reknit.services.membership import quarantine
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.participants import Worker
from reknit.services.membership.quarantine import NodeFailureHistory
from reknit.services.membership.state import LogState
from reknit.services.membership.state_updates import (
    end_worker,
    find_live_worker,
    live_incarnation,
    mark_node_found,
    put,
    update_worker,
    without,
)

from .compatibility import (
    configuration_difference,
    dataset_change_since_interruption,
    dataset_difference,
    forbidden_numerics_difference,
    numerics_difference,
    script_difference,
)


def on_registered(log_state: LogState, event: WorkerRegistered, seq: int) -> LogState:
    """Accept a worker's request to join the job, reject it, or recognize it as a duplicate."""
    key = (event.worker, event.incarnation)
    if log_state.spec is None or key in log_state.compatibility.refusals:
        return log_state

    previous = log_state.workers.get(event.worker)
    if previous is not None and _is_same_registration(previous, event):
        return _on_registered_again(log_state, previous, event, seq)
    if key in log_state.endings:
        return log_state
    if reason := _rejection_reason(log_state, event):
        updated = frozen.replace(
            log_state.compatibility, refusals=put(log_state.compatibility.refusals, key, reason)
        )
        return frozen.replace(log_state, compatibility=updated)

    if previous is not None:
        log_state = _replace_incarnation(log_state, previous, event)
    return _accept(log_state, event, seq)


def _is_same_registration(worker: Worker, event: WorkerRegistered) -> bool:
    identity = (event.incarnation, event.pid, event.address)
    return (worker.incarnation, worker.pid, worker.address) == identity


def _replace_incarnation(
    log_state: LogState, previous: Worker, event: WorkerRegistered
) -> LogState:
    """End a worker's previous incarnation, or count a rejoin if the same process returns."""
    if previous.key not in log_state.endings:
        detail = f"replaced by incarnation {event.incarnation}"
        evidence = make_evidence("join", event.worker, event.worker, detail)
        return end_worker(log_state, previous, "died", evidence)
    if previous.is_process(event.node, event.pid):
        return _count_rejoin_if_evicted(log_state, previous)
    return log_state


def _accept(log_state: LogState, event: WorkerRegistered, seq: int) -> LogState:
    """Register a worker. The first accepted worker defines the run's configuration."""
    log_state = mark_node_found(log_state, event.node)
    log_state = _retire_address(log_state, event)
    # This must precede the update of `terms`, whose absence identifies the first worker.
    log_state = _record_inexact(log_state, event)
    if log_state.terms is None:
        log_state = frozen.replace(log_state, terms=event.terms)

    worker = Worker(
        worker=event.worker,
        incarnation=event.incarnation,
        node=event.node,
        pid=event.pid,
        address=event.address,
        client_id=event.client_id,
        state_step=_state_step(event),
        seq=seq,
        dataset=event.terms.dataset_fingerprint,
        source_digests=event.terms.source_digests,
    )
    return frozen.replace(
        log_state,
        workers=put(log_state.workers, event.worker, worker),
        drains=log_state.drains - {event.worker},
    )


def _rejection_reason(log_state: LogState, event: WorkerRegistered) -> str | None:
    """Return why a worker may not join the job, or ``None`` if it may."""
    if event.run != log_state.run:
        return f"the worker belongs to run {event.run}, but the current run is {log_state.run}"

    if previous := find_live_worker(log_state, event.worker):
        is_successor = event.node == previous.node and event.incarnation > previous.incarnation
        if not is_successor:
            return (
                f"worker ID {event.worker} is already in use by pid {previous.pid} on "
                f"{previous.node} at {previous.address} (incarnation {previous.incarnation})"
            )
    return _incompatibility(log_state, event)


def _incompatibility(log_state: LogState, event: WorkerRegistered) -> str | None:
    if log_state.terms is None:
        return None
    if difference := configuration_difference(log_state.terms, event.terms):
        return difference
    if log_state.settings.numerics == "strict":
        if difference := forbidden_numerics_difference(log_state.terms, event.terms):
            return difference
        if difference := script_difference(log_state, event):
            return difference
    return dataset_difference(log_state, event)


def _record_inexact(log_state: LogState, event: WorkerRegistered) -> LogState:
    """Record a difference in numerics or data that may prevent bitwise identical results."""
    if log_state.terms is None:
        difference = dataset_change_since_interruption(log_state, event)
    else:
        difference = numerics_difference(log_state.terms, event.terms)
    if difference is None:
        return log_state
    updated = frozen.replace(
        log_state.compatibility,
        inexact_workers=put(
            log_state.compatibility.inexact_workers, (event.worker, event.incarnation), difference
        ),
    )
    return frozen.replace(log_state, compatibility=updated)


def _on_registered_again(
    log_state: LogState, previous: Worker, event: WorkerRegistered, seq: int
) -> LogState:
    """Handle a process that registers a second time, after an eviction or in a new event log."""
    ending = log_state.endings.get(previous.key)
    terms = event.terms
    # A new event log may lack the configuration. This worker was accepted before, so it defines it.
    run_terms = terms if log_state.terms is None else log_state.terms
    log_state = frozen.replace(log_state, terms=run_terms)
    if ending is None:
        return update_worker(
            log_state,
            previous,
            client_id=event.client_id,
            dataset=terms.dataset_fingerprint,
            source_digests=terms.source_digests,
        )
    if ending.how != "evicted":
        return log_state

    log_state = _count_rejoin_if_evicted(log_state, previous)
    log_state = frozen.replace(log_state, endings=without(log_state.endings, previous.key))
    return update_worker(
        log_state,
        previous,
        client_id=event.client_id,
        state_step=_state_step(event),
        seq=seq,
        has_state=False,
        frozen_state=None,
        probe_error=None,
    )


def _count_rejoin_if_evicted(log_state: LogState, previous: Worker) -> LogState:
    """Count a rejoin against the node, if `endings` still lists the worker as evicted.

    A node whose workers rejoin too often is quarantined.
    """
    ending = log_state.endings.get(previous.key)
    if ending is None or ending.how != "evicted":
        return log_state

    history = log_state.node_histories.get(previous.node, NodeFailureHistory())
    history = quarantine.record_worker_rejoin(history, log_state.clock)
    log_state = mark_node_found(log_state, previous.node)
    return frozen.replace(
        log_state, node_histories=put(log_state.node_histories, previous.node, history)
    )


def _retire_address(log_state: LogState, event: WorkerRegistered) -> LogState:
    """Mark other workers with the same address as dead, since a port has only one listener."""
    for other in log_state.workers.values():
        is_displaced = other.address == event.address and other.worker != event.worker
        if is_displaced and other.key not in log_state.endings:
            detail = f"address {other.address} was taken over by {event.worker}"
            evidence = make_evidence("join", other.worker, event.worker, detail)
            log_state = end_worker(log_state, other, "died", evidence)
    return log_state


def on_refused(log_state: LogState, event: WorkerRefused) -> LogState:
    """Record that a worker was rejected, either when it registered or later by its peers."""
    key = (event.worker, event.incarnation)
    updated = frozen.replace(
        log_state.compatibility,
        announced_refusals=log_state.compatibility.announced_refusals | {key},
    )
    log_state = frozen.replace(log_state, compatibility=updated)
    worker = live_incarnation(log_state, *key)
    if worker is None or key in log_state.compatibility.refusals:
        # The worker has already ended, or it was rejected when it registered. In the second case, a
        # live worker with the same ID and incarnation is a different process, and must remain.
        return log_state

    detail = "data or results differ from the other workers'"
    evidence = make_evidence("verification", event.worker, "peers", detail)
    updated = frozen.replace(
        log_state.compatibility,
        refusals=put(log_state.compatibility.refusals, key, event.reason),
    )
    log_state = frozen.replace(log_state, compatibility=updated)
    return end_worker(log_state, worker, "died", evidence)


def _state_step(event: WorkerRegistered) -> int | None:
    """Return the step whose state a worker holds. The event encodes the absence of one as -1."""
    return event.state_step if event.state_step >= 0 else None
