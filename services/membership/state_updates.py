"""Lookups and copy-on-write updates of the membership state, which the event handlers share."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping
from typing import Any, TypeVar

from reknit._utils import frozen
from reknit.events import (
    Evidence,
    Member,
    RingBroken,
)

from . import quarantine
from .local_state import LocalObservations
from .participants import (
    Node,
    Termination,
    TerminationKind,
    Worker,
    WorkerIncarnation,
    key_of,
)
from .state import LogState, MembershipState

K = TypeVar("K")
V = TypeVar("V")


def put(mapping: Mapping[K, V], key: K, value: V) -> dict[K, V]:
    """Return a copy of the mapping with one entry added or replaced."""
    return {**mapping, key: value}


def without(mapping: Mapping[K, V], key: K) -> dict[K, V]:
    """Return a copy of the mapping without one key, which may be absent."""
    copy = dict(mapping)
    copy.pop(key, None)
    return copy


def restrict(mapping: Mapping[K, V], keys: Collection[K]) -> dict[K, V]:
    """Return a copy of the mapping that has only the given keys."""
    return {key: value for key, value in mapping.items() if key in keys}


def update_local(state: MembershipState, **changes: Any) -> MembershipState:
    """Return a copy of the state with the given local observations replaced."""
    return dataclasses.replace(state, local=frozen.replace(state.local, **changes))


def with_liveness(local: LocalObservations, **changes: Any) -> LocalObservations:
    """Return a copy of the observations with the given fields of `LivenessEvidence` replaced."""
    return frozen.replace(local, liveness=frozen.replace(local.liveness, **changes))


def update_liveness(state: MembershipState, **changes: Any) -> MembershipState:
    """Return a copy of the state with the given fields of `LivenessEvidence` replaced."""
    return dataclasses.replace(state, local=with_liveness(state.local, **changes))


def end_incarnation(
    log_state: LogState, process: WorkerIncarnation, ending: Termination
) -> LogState:
    """Record that a worker process has died, finished, left or been evicted."""
    return frozen.replace(log_state, endings=put(log_state.endings, process, ending))


def end_worker(
    log_state: LogState, worker: Worker | Member, how: TerminationKind, evidence: Evidence
) -> LogState:
    """Record the termination of a worker whose exit status is not known."""
    return end_incarnation(log_state, key_of(worker), Termination(how, evidence, worker.node))


def find_live_worker(log_state: LogState, name: str) -> Worker | None:
    """Return the latest incarnation of a worker if it is still alive, or ``None``."""
    worker = log_state.workers.get(name)
    if worker is None or worker.key in log_state.endings:
        return None
    return worker


def live_incarnation(log_state: LogState, worker: str, incarnation: int) -> Worker | None:
    """Return the registered worker if the given incarnation is still alive, or ``None``."""
    if not log_state.is_registered((worker, incarnation)):
        return None
    return find_live_worker(log_state, worker)


def update_worker(log_state: LogState, worker: Worker, **changes: Any) -> LogState:
    """Return a copy of the membership state with the given fields of one worker replaced."""
    changed = frozen.replace(worker, **changes)
    return frozen.replace(log_state, workers=put(log_state.workers, worker.worker, changed))


def update_node(log_state: LogState, node: Node, **changes: Any) -> LogState:
    """Return a copy of the membership state with the given fields of one node replaced."""
    changed = frozen.replace(node, **changes)
    return frozen.replace(log_state, nodes=put(log_state.nodes, node.node, changed))


def count_node_failure(log_state: LogState, node: str, description: str) -> LogState:
    """Count the failure of a ring worker against its node, which may quarantine the node."""
    alone = len(log_state.present_nodes) <= 1
    histories = quarantine.record_failure(
        log_state.node_histories, node, log_state.clock, description, alone=alone
    )
    return frozen.replace(log_state, node_histories=histories)


def mark_node_found(log_state: LogState, name: str) -> LogState:
    """Mark a lost node as available again, because one of its processes has published an event."""
    node = log_state.nodes.get(name)
    if node is None or not node.lost:
        return log_state
    return update_node(log_state, node, left=False, lost=False)


def break_counts_with(log_state: LogState, report: RingBroken) -> dict[tuple[str, str], int]:
    """Return the number of link breaks for each pair of workers, including the reported one."""
    low, high = sorted((report.worker, report.peer))
    return {
        **log_state.links.break_counts,
        (low, high): log_state.links.break_counts.get((low, high), 0) + 1,
    }
