"""Decides when workers may join a ring, and whether a ring has the quorum to start or to run."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from reknit._utils.formatting import format_count
from reknit.events import Member
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.observations import (
    has_elapsed,
    has_open_report,
    is_unresponsive,
    quarantined_nodes,
)
from reknit.services.membership.participants import Worker
from reknit.services.membership.quarantine import Quarantine
from reknit.services.membership.state import LogState
from reknit.services.membership.topology import build_topology, natural_sort_key

from .order import first_order, next_order

# ---------------------------------------------------------------------------------- Joining workers
# Workers of a quarantined node wait. The caller overrides that if the quorum needs them, and uses
# `unquarantined_waiting_workers` to start a new ring.
#
# In this module, `gone` names the members that the next membership change removes.


# Seconds to wait for more joining workers, so that one membership change admits them all.
JOIN_WINDOW = 0.1
# Replaces `JOIN_WINDOW` while other joining workers are still starting.
JOIN_START_WINDOW = 1.0
# Minimum seconds between a membership change and the next admission.
QUIET_AFTER_WORLD = 0.3


def waiting_workers(log_state: LogState) -> tuple[Worker, ...]:
    """Return the workers that are waiting to join the job, in arrival order.

    Empty if the run is ending.
    """
    if log_state.is_ending:
        return ()
    return tuple(worker for worker in log_state.waiting if not log_state.is_leaving(worker))


def workers_to_admit(
    log_state: LogState, local: LocalObservations, gone: Collection[str], now: float
) -> tuple[Worker, ...]:
    """Return the workers that the next membership change admits, in arrival order.

    While a ring is running, a worker must be neither quarantined nor
    suspect. An unresponsive worker would stall the ring as soon as it was admitted. If no member
    can send its state, all waiting workers are returned, including quarantined ones.
    """
    workers = waiting_workers(log_state)
    if not log_state.has_state_source(gone):
        return workers
    quarantined = quarantined_nodes(log_state, local, now)
    candidates = [worker for worker in workers if worker.node not in quarantined]
    return tuple(worker for worker in candidates if not is_suspect(log_state, local, worker, now))


def quarantined_with_waiting_workers(
    log_state: LogState, local: LocalObservations, now: float
) -> dict[str, Quarantine]:
    """Return the quarantined nodes that have workers waiting for admission."""
    waiting = {worker.node for worker in waiting_workers(log_state)}
    quarantined = quarantined_nodes(log_state, local, now)
    return {node: quarantine for node, quarantine in quarantined.items() if node in waiting}


def unquarantined_waiting_workers(
    log_state: LogState, local: LocalObservations, now: float
) -> tuple[Worker, ...]:
    """Return the waiting workers whose nodes are not quarantined, in arrival order."""
    quarantined = quarantined_nodes(log_state, local, now)
    return tuple(worker for worker in waiting_workers(log_state) if worker.node not in quarantined)


def is_admission_due(local: LocalObservations, now: float, *, expects_more: bool) -> bool:
    """Return whether the delay that batches joining workers has expired."""
    if local.ring.joins_since is None:
        return False
    window = JOIN_START_WINDOW if expects_more else JOIN_WINDOW
    if local.world_at is not None and now < local.world_at + QUIET_AFTER_WORLD:
        return False
    return now >= local.ring.joins_since + window


def admission_deadlines(local: LocalObservations) -> list[float]:
    """Return the ends of the windows in which joining workers are batched.

    An admission that `QUIET_AFTER_WORLD` delays further is decided at a regular tick.
    """
    if local.ring.joins_since is None:
        return []
    return [local.ring.joins_since + JOIN_WINDOW, local.ring.joins_since + JOIN_START_WINDOW]


def is_suspect(log_state: LogState, local: LocalObservations, worker: Worker, now: float) -> bool:
    """Return whether a joining worker shows any sign of failure, such as missed heartbeats."""
    name = worker.worker
    if name in local.liveness.disconnected or is_unresponsive(local, name, now):
        return True
    if worker.frozen_state and has_open_report(log_state, local, "frozen", name):
        return True
    return bool(worker.probe_error) and has_open_report(log_state, local, "unreachable", name)


# ---------------------------------------------------------------------------------- Quorum and size
# A ring starts when all expected workers have registered, or when the minimum number of nodes is
# present and `last_call` has expired. This applies at the start of a run, and again after all
# members were lost.


def nodes_of(members: Collection[Member] | Collection[Worker]) -> frozenset[str]:
    """Return the distinct nodes of the given members or workers."""
    return frozenset(member.node for member in members)


def has_quorum(log_state: LogState, members: Collection[Member] | Collection[Worker]) -> bool:
    """Return whether the workers span at least the job's minimum number of nodes."""
    return bool(members) and len(nodes_of(members)) >= log_state.settings.min_nodes


def has_starting_workers(log_state: LogState) -> bool:
    """Return whether workers are still starting, on enough nodes to reach the quorum."""
    starting = log_state.live_process_nodes.keys() - {
        worker.key for worker in log_state.workers.values()
    }
    nodes = set(log_state.live_process_nodes.values())
    return bool(starting) and len(nodes) >= log_state.settings.min_nodes


def _have_all_registered(log_state: LogState, workers: Collection[Worker]) -> bool:
    """Return whether all expected workers have registered."""
    if log_state.is_paused and log_state.has_committed:
        # All members were lost. Only the nodes that are still present will start new workers.
        expected = sum(node.nproc for node in log_state.present_nodes.values())
        have_all_returned = 0 < expected <= len(workers)
        is_ring_full = len(workers) >= log_state.max_active
        return have_all_returned or is_ring_full

    # A rejected worker will not join, so the start does not wait for it.
    accepted = {worker.worker for worker in workers}
    refused = {name for name, _ in log_state.compatibility.refusals} - accepted
    return len(workers) + len(refused) >= log_state.max_active + log_state.settings.spares


def may_start(
    log_state: LogState, local: LocalObservations, workers: Collection[Worker], now: float
) -> bool:
    """Return whether enough workers have registered for training to start now."""
    if not has_quorum(log_state, workers):
        return False
    if _have_all_registered(log_state, workers):
        return True
    return has_elapsed(local.ready_since, log_state.settings.last_call, now)


def next_members(
    log_state: LogState, gone: Collection[str], *, joiners: Sequence[Worker]
) -> tuple[Member, ...]:
    """Return the workers of the next ring, in order, after removing `gone` and adding `joiners`."""
    if not log_state.members_except(gone):
        return first_order(joiners, log_state.max_active, build_topology(log_state))
    state_holders = {worker.worker for worker in log_state.workers.values() if worker.has_state}
    return next_order(
        log_state.members,
        gone,
        joiners,
        log_state.max_active,
        state_holders,
        topology=build_topology(log_state),
    )


def can_run(log_state: LogState, members: Collection[Member]) -> bool:
    """Return whether the job can run with these workers. Otherwise, it must pause."""
    if has_quorum(log_state, members):
        return True
    if members and log_state.has_completed():
        # The last step is complete. The remaining workers only need to finish, so do not pause.
        return True
    return needs_final_checkpoint(log_state, members)


def needs_final_checkpoint(log_state: LogState, members: Collection[Member]) -> bool:
    """Return whether a leaving worker has training progress that no checkpoint contains yet.

    Training then continues until the checkpoint is written, even below the minimum number of nodes.
    This is safe because results do not depend on the number of nodes.
    """
    return any(worker.leaving and worker.unsaved for worker in log_state.workers_of(members))


def describe_awaited(log_state: LogState, members: Collection[Member]) -> str:
    """Describe the nodes or workers that a paused job is waiting for."""
    minimum = log_state.settings.min_nodes
    present = sorted(nodes_of(members), key=natural_sort_key)
    if not present:
        return "a worker" if minimum == 1 else f"{minimum} nodes"
    missing = format_count(max(minimum - len(present), 1), "more node")
    return f"{missing} (minimum {minimum}; present: {', '.join(present)})"
