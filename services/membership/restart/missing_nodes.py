"""Decides how long a job in restart mode waits for nodes that are unresponsive or absent.

A restart is expensive, and missing heartbeats do not prove that a node has failed. Suppose that one
of four nodes stops sending heartbeats while the ranks are running:

* With ``--nnodes 2:4``, the job restarts on three nodes after ``--unresponsive-timeout``.
* With ``--nnodes 4``, it cannot restart without the node. It waits for ``join_timeout``, and fails.
* With ``--nnodes 2:4``, if the node holds the only copy of a *snapshot part* (one rank's share of
  the training state in memory), the job waits for ``join_timeout`` before it uses an older state.

A node can be in several of these sets:

    present       It has joined, and has neither left nor been declared lost.
    joined        Present, and its agent is not known to have exited.
    staying       Present, and not being drained.
    gone          Its agent has disconnected, or its heartbeats have timed out.
    live          Staying and not gone, without a failed health check or a target of zero ranks.
    lost          The service has stopped waiting for it. `Attempt.lost` records this for the ranks
                  of one attempt, and `Node.lost` for the node itself.
    unresponsive  Lost, gone or late with its heartbeats, but its agent may still be running.
    usable        Live, joined and not unresponsive. Only these nodes count toward ``--nnodes``.

All functions are pure. See docs/design/disturbances.md.
"""

from __future__ import annotations

from collections.abc import Collection

from reknit._utils.formatting import format_count, format_names
from reknit.events import Evidence
from reknit.events.job import JOIN_TIMEOUT
from reknit.job.run import sizes
from reknit.services.membership.attempts import Attempt
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.local_state import LocalObservations, node_key
from reknit.services.membership.observations import has_elapsed, is_cut_off, node_is_gone
from reknit.services.membership.state import LogState
from reknit.services.membership.topology import natural_sort_key

from . import node_selection

# Seconds without heartbeats after which a node is unresponsive. If the ranks are being stopped
# anyway, it is also declared lost that early, because a mistake then costs no additional restart.
SUSPECT_AFTER = 2.0
# Seconds for which a restart waits for a healthy node that ran ranks before to prepare its new
# processes. This exceeds the time for which an agent waits for the killed children of its ranks to
# release their devices.
RETURN_TIMEOUT = 150.0
# The time that a node has to reconnect after all heartbeats were interrupted.
_RECONNECT_SECONDS = 10.0

_MAX_NAMES = 8


def live_nodes(log_state: LogState, local: LocalObservations, now: float) -> set[str]:
    """Return the nodes that respond and may run ranks."""
    healthy = log_state.staying_nodes.keys() - log_state.attempts.unhealthy
    wanted = {name for name in healthy if log_state.targets.get(name) != 0}
    return {name for name in wanted if not node_is_gone(local, name, now)}


def unresponsive_nodes(log_state: LogState, local: LocalObservations, now: float) -> set[str]:
    """Return the nodes that send no heartbeats, but whose agents are not known to have exited."""
    unresponsive = {name for name, node in log_state.nodes.items() if node.lost}
    for name in log_state.present_nodes:
        if node_is_gone(local, name, now) or _lags_behind(local, name):
            unresponsive.add(name)
    return unresponsive - log_state.attempts.dead_agents


def _lags_behind(local: LocalObservations, node: str) -> bool:
    """Return whether a node's latest heartbeat is `SUSPECT_AFTER` older than the job's latest.

    When this service resumes after a suspension, all heartbeat timeouts restart, and `node_is_gone`
    temporarily reports a dead node as alive. The times of receipt are not reset, so this comparison
    still finds the node.
    """
    received_at = _last_heartbeat_at(local, node)
    latest = local.liveness.last_heartbeat
    if received_at is None or latest is None:
        return False
    return latest - received_at > SUSPECT_AFTER


def _last_heartbeat_at(local: LocalObservations, node: str) -> float | None:
    window = local.liveness.heartbeat_windows.get(node_key(node))
    if window is None or not window.intervals:
        return None
    return window.last_received


def usable_nodes(log_state: LogState, local: LocalObservations, now: float) -> set[str]:
    """Return the nodes that count toward the minimum of ``--nnodes``."""
    usable = live_nodes(log_state, local, now) - unresponsive_nodes(log_state, local, now)
    # An agent can send heartbeats although it never starts a process, for example if an import
    # hangs.
    if local.restart.idle_since is not None and now - local.restart.idle_since > RETURN_TIMEOUT:
        usable.intersection_update(log_state.attempts.ready)
    return usable - log_state.attempts.dead_agents


def _unresponsive_holders(log_state: LogState, local: LocalObservations, now: float) -> set[str]:
    """Return the unresponsive nodes that hold a snapshot part which no responsive node has."""
    unresponsive = unresponsive_nodes(log_state, local, now)
    if not unresponsive:
        return set()
    responsive = _joined_nodes(log_state) - unresponsive
    return snapshot_holders(log_state, local, responsive) & unresponsive


def _joined_nodes(log_state: LogState) -> set[str]:
    return log_state.present_nodes.keys() - log_state.attempts.dead_agents


def delays_final_save(log_state: LogState, local: LocalObservations, now: float) -> bool:
    """Return whether a failing run waits for unresponsive nodes that hold part of its snapshot."""
    if local.missing_since is None:
        return False
    if now - local.missing_since >= log_state.settings.unresponsive_timeout:
        return False
    return bool(_unresponsive_holders(log_state, local, now))


def snapshot_holders(
    log_state: LogState, local: LocalObservations, sources: Collection[str]
) -> set[str]:
    """Return the latest attempt's nodes that hold a snapshot part which all of `sources` lack.

    For example, if node a holds the parts of ranks 0 and 1, b those of 1 and 2, and c those of 2
    and 0, the result is {b, c} for the sources {a}, and empty for the sources {a, b}.
    """
    attempt = log_state.attempts.latest
    known_parts = {part for parts in local.restart.snapshot_parts.values() for part in parts}
    if attempt is None or not known_parts:
        return set()

    latest_generation = max(generation for generation, _ in known_parts)
    needed = {
        (generation, rank) for generation, rank in known_parts if generation == latest_generation
    }
    if latest_generation == attempt.generation:
        # Each rank of this attempt has a part, even if no heartbeat has listed that part.
        needed = {(latest_generation, rank) for rank in range(len(attempt.members))}
    for node in sources:
        needed.difference_update(local.restart.snapshot_parts.get(node, ()))

    if not needed:
        return set()

    # A service that has restarted during the outage does not know what the absent nodes hold.
    unknown = attempt.nodes - local.restart.snapshot_parts.keys()
    holders = {
        node for node, parts in local.restart.snapshot_parts.items() if needed.intersection(parts)
    }
    return unknown | (holders & attempt.nodes)


def snapshot_spares(
    log_state: LogState, local: LocalObservations, selected: Collection[str], now: float
) -> tuple[tuple[str, str], ...]:
    """Return the name and address of each unselected node that may hold parts of a snapshot."""
    attempt = log_state.attempts.latest
    if attempt is None:
        return ()

    # The latest heartbeat of a node that has just run ranks may precede their first snapshot.
    holders = attempt.nodes | {
        node for node, parts in local.restart.snapshot_parts.items() if parts
    }
    holders &= log_state.staying_nodes.keys() & _joined_nodes(log_state)
    spares = holders.difference(selected, unresponsive_nodes(log_state, local, now))
    return tuple(
        (node, address)
        for node in sorted(spares)
        if (address := local.restart.snapshot_addresses.get(node))
    )


def awaits_heartbeats(log_state: LogState, local: LocalObservations, now: float) -> bool:
    """Return whether a node was lost, and the survivors have not reported their snapshots yet."""
    attempt = log_state.attempts.latest
    if attempt is None or not attempt.lost:
        return False
    survivors = (attempt.nodes - attempt.lost.keys()) & live_nodes(log_state, local, now)
    return not survivors.issubset(local.restart.snapshot_parts)


def describe_shortage(log_state: LogState, local: LocalObservations, now: float) -> str | None:
    """Describe the nodes that a restart from the latest state lacks, or return ``None``."""
    joined = _joined_nodes(log_state)
    if all(log_state.nodes[name].draining for name in joined):
        return None  # The run is interrupted, and occupies no node.

    usable = usable_nodes(log_state, local, now)
    unhealthy = log_state.attempts.unhealthy & joined
    needed = log_state.settings.min_nodes
    if len(usable) < needed:
        details = f"{len(usable)} of {needed} present"
        if usable:
            details += f": {_names(usable)}"
        if unhealthy:
            details += f"; failed the health check: {_names(unhealthy)}"
        return f"{format_count(needed - len(usable), 'more node')} ({details})"

    if not node_selection.can_run(log_state, usable, local.broker_time(now)):
        counts = node_selection.rank_counts(log_state, sorted(usable))
        limits = log_state.attempts.size_limits
        # With 5 nodes, the ranks may reject 5 because of the batch size, and may have crashed on 4.
        # The user needs to see the crash, so describe the largest size that the ranks accept.
        largest = node_selection.select(log_state, counts, sizes.without_failures(limits))
        if largest:
            counts = largest
        cause = node_selection.reason_against(log_state, counts, limits)
        return f"a usable number of nodes ({len(usable)} present: {_names(usable)}; {cause})"

    if holders := _unresponsive_holders(log_state, local, now):
        return f"the unresponsive nodes that hold the latest snapshot ({_names(holders)})"
    return None


def has_too_few_nodes(log_state: LogState, local: LocalObservations, now: float) -> bool:
    """Return whether the nodes that could run ranks give no permitted and usable size."""
    usable = usable_nodes(log_state, local, now)
    return not node_selection.can_run(log_state, usable, local.broker_time(now))


def is_waiting(log_state: LogState, local: LocalObservations, now: float) -> bool:
    """Return whether the run lacks nodes, and its time to wait for them has not expired.

    With a ``join_timeout`` of 0, the run waits indefinitely for a sufficient number of nodes.
    """
    if local.missing_since is None:
        return False
    waited = now - local.missing_since
    if log_state.settings.join_timeout:
        return waited < log_state.settings.join_timeout
    # Even without a timeout, the wait for the holders of a snapshot is limited. Any new node can
    # remedy a lack of nodes, but no new node can replace a holder that never returns.
    return has_too_few_nodes(log_state, local, now) or waited < JOIN_TIMEOUT


def has_timed_out(log_state: LogState, local: LocalObservations, now: float) -> bool:
    """Return whether the run has had too few nodes for ``join_timeout`` seconds, and must end."""
    if local.missing_since is None or is_waiting(log_state, local, now):
        return False
    return has_too_few_nodes(log_state, local, now)


def evidence_of_losses(
    log_state: LogState, local: LocalObservations, attempt: Attempt, now: float
) -> list[Evidence]:
    """Return the evidence against each node with running ranks that the job no longer awaits."""
    if is_cut_off(local, now):
        return []
    if not attempt.stopping and is_waiting(log_state, local, now):
        # The job could not restart without the unresponsive nodes, so let the ranks keep running.
        return []

    running = attempt.running_nodes
    timeout = log_state.settings.unresponsive_timeout
    # In a planned stop, the ranks may still be saving, and the loss of a node would interrupt them.
    has_responsive_node = any(not node_is_gone(local, node, now) for node in running)
    may_be_saving = bool(attempt.planned_stop_reason) and has_responsive_node
    if attempt.stopping and not may_be_saving:
        timeout = min(timeout, SUSPECT_AFTER)
    return [
        make_evidence("heartbeat", node, "membership", f"no heartbeat for at least {timeout:g} s")
        for node in running
        if _has_missed_timeout(local, node, now, timeout)
    ]


def _has_missed_timeout(local: LocalObservations, node: str, now: float, timeout: float) -> bool:
    """Return whether a node has been silent for `timeout` seconds, and had time to reconnect.

    An interruption of all heartbeats, such as a broker restart, restarts the timer of
    `node_is_gone`. Suppose that the timeout is 300 s, a node dies at 0 s, and the broker restarts
    every 200 s. That timer would never expire. From 300 s on, `_RECONNECT_SECONDS` of silence
    therefore suffice.
    """
    received_at = _last_heartbeat_at(local, node)
    if has_elapsed(received_at, timeout, now):
        timeout = min(timeout, _RECONNECT_SECONDS)
    return node_is_gone(local, node, now, at_least=timeout)


def _names(nodes: Collection[str]) -> str:
    return format_names(sorted(nodes, key=natural_sort_key), _MAX_NAMES)
