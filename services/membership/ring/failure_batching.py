"""Delays a membership change briefly, so that related failures are handled together.

Each membership change rebuilds the ring. If four workers are killed together, their exits are
reported one by one, and removing each immediately would rebuild the ring four times. The delay
depends on the evidence in the failure detector's `Verdict`:

* A death is only inferred, for example from missed heartbeats and a broken link. The removal waits
  until the set of failed workers is unchanged for `SETTLE_SECONDS`. It also waits up to
  `UNSTABLE_WAIT` for *unstable* members, against which there is some evidence, but not enough for
  an eviction. This is the cut detection of Rapid (Suresh et al., 2018).
* No worker has died, but some have left gracefully, and further members are leaving. The removal
  waits for `SETTLE_SECONDS` after the latest departure.
* Otherwise, every death is certain, for example because the process has exited. The removal is
  immediate, with two exceptions. It waits for *urgent* TCP probes, which check members that have
  just disconnected (`PROBE_WAIT`). It also waits after a *burst*, which is several deaths that the
  loss of one node does not explain (`BURST_WAIT`).
* A link has broken, but no worker has died. The rebuild waits for `REBUILD_DELAY`, in case a death
  turns out to be the cause.

No removal waits longer than `MAX_DELAY`.
"""

from __future__ import annotations

from reknit.events import Member
from reknit.services.membership.local_state import LocalObservations, PendingRemoval
from reknit.services.membership.observations import has_elapsed, node_is_gone
from reknit.services.membership.participants import key_of
from reknit.services.membership.state import LogState

from .failure_detector import COMPUTING_PHASES, Verdict, live_heartbeats, longest_wait

# Seconds for which the set of failed workers must remain unchanged.
SETTLE_SECONDS = 0.1
# Maximum seconds by which any membership change is delayed.
MAX_DELAY = 3.0
# Maximum seconds that a membership change waits for unstable members.
UNSTABLE_WAIT = 0.5
# Maximum seconds that a certain death waits for the results of urgent probes.
PROBE_WAIT = 0.05
# Seconds to wait for further failures after two workers have died.
BURST_WAIT = 0.03
# Extra seconds for each additional failure. A machine that is tearing down many processes is slow
# to schedule the agent that reports them.
BURST_WAIT_PER_FAILURE = 0.015
# Maximum seconds to wait for further failures.
MAX_BURST_WAIT = 0.15
# Seconds from the first report of a broken connection until the ring is rebuilt. Doubles with each
# retry.
REBUILD_DELAY = 0.15
# Replaces `REBUILD_DELAY` if a worker broke the link after a divergence, since no death follows.
DIVERGENCE_REBUILD_DELAY = 0.01

# Seconds within which a member reports that it cannot connect to its successor.
CONNECT_SECONDS = 1.75
# Seconds before finished members are removed, in which a heartbeat corrects an outdated phase.
FINISH_WAIT = 0.35
_MAX_DOUBLINGS = 8


def update_removal(
    removal: PendingRemoval | None, workers: frozenset[str], now: float
) -> PendingRemoval | None:
    """Return the pending removal, given the current result of `removable_workers`."""
    if not workers:
        return None
    if removal is None:
        return PendingRemoval(workers, started_at=now, changed_at=now)
    if workers != removal.workers:
        return PendingRemoval(workers, started_at=removal.started_at, changed_at=now)
    return removal


def is_removal_due(
    log_state: LogState, local: LocalObservations, verdict: Verdict, now: float
) -> bool:
    """Return whether the workers that have failed or left should be removed from the job now.

    Keep the waits consistent with `removal_deadlines`, which schedules the calls.
    """
    removal = local.ring.removal
    if removal is None:
        return False
    waited = now - removal.started_at
    if waited >= MAX_DELAY:
        return True

    if not verdict.dead and log_state.has_completed():
        return waited >= FINISH_WAIT
    has_settled = now - removal.changed_at >= SETTLE_SECONDS
    has_inferred_death = not verdict.certain
    if has_inferred_death:
        awaits_unstable = waited < UNSTABLE_WAIT and bool(verdict.unstable)
        return has_settled and not awaits_unstable

    remaining = log_state.members_except(removal.workers)
    if not verdict.dead and any(map(log_state.is_leaving, remaining)):
        # Workers that leave at the same step boundary share one membership change.
        return has_settled
    return _is_certain_removal_due(log_state, local, verdict, removal, now)


def _is_certain_removal_due(
    log_state: LogState,
    local: LocalObservations,
    verdict: Verdict,
    removal: PendingRemoval,
    now: float,
) -> bool:
    """Return True unless an urgent probe or a burst may soon reveal a further death."""
    waited = now - removal.started_at
    if waited < PROBE_WAIT and _has_pending_probes(log_state, local, verdict, now):
        return False
    has_burst_ended = now - removal.changed_at >= _burst_wait(verdict)
    if has_burst_ended or waited >= MAX_BURST_WAIT:
        return True
    return not _is_burst(log_state, local, verdict, now)


def _burst_wait(verdict: Verdict) -> float:
    """Return how long to wait for a further death: 30 ms after two, 45 ms after three, etc."""
    additional_deaths = max(0, len(verdict.dead) - 2)
    return BURST_WAIT + BURST_WAIT_PER_FAILURE * additional_deaths


def removal_deadlines(local: LocalObservations, verdict: Verdict) -> list[float]:
    """Return the times at which `is_removal_due` should be checked between the regular ticks.

    Each short wait in that function needs an entry here. `MAX_DELAY` is left to the ticks.
    """
    removal = local.ring.removal
    if removal is None:
        return []
    probes = local.liveness.pending_probes.values()
    return [
        *(probe.at + PROBE_WAIT for probe in probes if probe.urgent),
        removal.changed_at + SETTLE_SECONDS,
        removal.changed_at + _burst_wait(verdict),
        removal.started_at + UNSTABLE_WAIT,
        removal.started_at + MAX_BURST_WAIT,
    ]


def removable_workers(log_state: LogState, verdict: Verdict) -> frozenset[str]:
    """Return the workers that have died, finished or left, and must be removed from the ring.

    After the last step, the workers finish one by one, which needs no membership change. However,
    suppose that worker A finishes in generation 5, and the death of B then leads to generation 6,
    which still lists A. The neighbors of A would wait for it to connect, so A must be removed.
    """
    if not log_state.has_completed() or verdict.awaits_ring:
        return verdict.gone  # The dead workers, and those that have exited gracefully.
    finished = {
        member.worker for member in log_state.members if _has_finished_earlier(log_state, member)
    }
    return frozenset(verdict.dead) | finished


def _has_finished_earlier(log_state: LogState, member: Member) -> bool:
    ending = log_state.termination_of(member)
    if ending is None or ending.how != "finished":
        return False
    is_generation_known = ending.generation > 0  # Generations are numbered from 1.
    return is_generation_known and ending.generation < log_state.generation


def _has_pending_probes(
    log_state: LogState, local: LocalObservations, verdict: Verdict, now: float
) -> bool:
    probed = {
        (worker, probe.incarnation)
        for worker, probe in local.liveness.pending_probes.items()
        if probe.urgent and now - probe.at < PROBE_WAIT
    }
    return any(key_of(member) in probed for member in log_state.members_except(verdict.gone))


def _is_burst(log_state: LogState, local: LocalObservations, verdict: Verdict, now: float) -> bool:
    """Return whether several workers have failed and more failures are likely.

    If the dead workers are exactly the members on one node, and that node is known to be down, its
    loss explains all deaths, and no further death is expected.
    """
    if len(verdict.dead) <= 1:
        return False
    nodes = {member.node for member in log_state.members if member.worker in verdict.dead}
    if len(nodes) > 1:
        return True

    node = nodes.pop()
    if any(member.node == node for member in log_state.members_except(verdict.gone)):
        return True
    return not log_state.has_left(node) and not node_is_gone(local, node, now)


def is_ring_rebuild_due(
    log_state: LogState, local: LocalObservations, verdict: Verdict, now: float
) -> bool:
    """Return whether to rebuild the ring because a connection broke, although no worker died."""
    if not log_state.breaks or verdict.dead:
        return False
    if any(report.unmade for report in log_state.breaks):
        # A link without a report counts as working, so every member must have tried its link.
        for heartbeat in live_heartbeats(log_state, local, now):
            if heartbeat.phase in COMPUTING_PHASES and heartbeat.generation < log_state.generation:
                return False
            is_connecting = heartbeat.phase in ("recover", "sync")
            if is_connecting and longest_wait(local, [heartbeat], now) < CONNECT_SECONDS:
                return False
    return has_elapsed(local.ring.breaks_since, ring_rebuild_delay(log_state), now)


def ring_rebuild_delay(log_state: LogState) -> float:
    """Return the seconds from a broken connection until the same workers rebuild the ring."""
    has_diverged = any(report.diverged for report in log_state.breaks)
    first_delay = DIVERGENCE_REBUILD_DELAY if has_diverged else REBUILD_DELAY
    return min(
        first_delay * 2.0 ** min(log_state.links.rebuilds_without_progress, _MAX_DOUBLINGS),
        MAX_DELAY,
    )
