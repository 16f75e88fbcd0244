"""Schedules TCP probes of workers and agents that may have failed. `app.py` performs them."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection

from reknit.bus.reducer_types import Publication
from reknit.events import WorkerUnreachable

from .local_state import PendingProbe, node_key
from .participants import WorkerIncarnation
from .state import MembershipState
from .state_updates import update_liveness

# Minimum seconds between two probes of the same worker.
PROBE_INTERVAL = 1.0
# Delay in seconds before each connection attempt of a probe. A dying process may keep its port open
# briefly.
PROBE_DELAYS = (0.0, 0.004, 0.006, 0.009, 0.014, 0.02, 0.03, 0.045, 0.07, 0.1, 0.15)
# Timeout of one connection attempt, in seconds.
PROBE_TIMEOUT = 0.5


@dataclasses.dataclass(frozen=True, slots=True)
class TcpProbe:
    """A request to test whether a worker still accepts TCP connections.

    A failure is published as an event.
    """

    worker: str
    incarnation: int
    address: str
    reports_timeout: bool = True  # If not, only a refusal is published.

    def failed(
        self, job: str, observer: str, error: str, *, refused: bool, unique: str
    ) -> Publication:
        """Return the `worker.unreachable` event to publish when this TCP probe has failed.

        `unique` is added to the message ID, so that the broker does not deduplicate repeated
        timeouts.
        """
        event = WorkerUnreachable(
            worker=self.worker,
            incarnation=self.incarnation,
            address=self.address,
            refused=refused,
            error=error,
            observer=observer,
        )
        # A refused connection is final, so all reports of it share one ID. Timeouts can recur.
        if refused:
            unique = "refused"
        return Publication(event, id=f"unreachable/{job}/{self.worker}/{self.incarnation}/{unique}")


def probe_agents(
    state: MembershipState, nodes: Collection[str], now: float
) -> tuple[MembershipState, tuple[TcpProbe, ...]]:
    """Schedule probes of agents of the latest attempt, at most once per `PROBE_INTERVAL` each.

    A failure is published as `WorkerUnreachable`, so each probe names the first rank of its node.
    """
    attempt = state.log_state.attempts.latest
    if attempt is None or not nodes:
        return state, ()

    pending = dict(state.local.liveness.pending_probes)
    probes = []
    for member in attempt.members:
        if member.node not in nodes:
            continue
        previous = pending.get(node_key(member.node))
        is_due = previous is None or now - previous.at >= PROBE_INTERVAL
        address = state.log_state.nodes[member.node].liveness_address
        if is_due and address:
            pending[node_key(member.node)] = PendingProbe(member.incarnation, now, urgent=False)
            probes.append(
                TcpProbe(member.worker, member.incarnation, address, reports_timeout=False)
            )
    return update_liveness(state, pending_probes=pending), tuple(probes)


def probe_workers(
    state: MembershipState, processes: tuple[WorkerIncarnation, ...], now: float, *, urgent: bool
) -> tuple[MembershipState, tuple[TcpProbe, ...]]:
    """Schedule probes of suspected workers, unless they have been probed recently.

    An `urgent` probe follows a disconnect from the broker. Decisions may wait briefly for its
    result, so a recent probe suppresses it only if that probe was also urgent.
    """
    pending = dict(state.local.liveness.pending_probes)
    probes = []
    for worker, incarnation in processes:
        probe = PendingProbe(incarnation, now, urgent=urgent)
        if _is_due(probe, pending.get(worker)):
            pending[worker] = probe
            probes.append(TcpProbe(worker, incarnation, state.log_state.workers[worker].address))
    return update_liveness(state, pending_probes=pending), tuple(probes)


def _is_due(probe: PendingProbe, previous: PendingProbe | None) -> bool:
    if previous is None or previous.incarnation != probe.incarnation:
        return True
    if probe.urgent and not previous.urgent:
        return True
    return probe.at - previous.at >= PROBE_INTERVAL
