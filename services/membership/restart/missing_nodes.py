"""Decides how long a job in restart mode waits for nodes that are unresponsive or absent.

A restart is expensive, and missing heartbeats do not prove that a node has failed. Suppose that one
of four nodes stops sending heartbeats while the ranks are running:

* With ``--nnodes 2:4``, the job restarts on three nodes after ``--unresponsive-timeout``.
* With ``--nnodes 4``, it cannot restart without the node. It waits for ``join_timeout``, and fails.
* With ``--nnodes 2:4``, if the node holds the only copy of a *snapshot part* (one rank's share of
  the training state in memory), the job waits for ``join_timeout`` before it uses an older state.

``local.missing_since`` is the time since which `describe_shortage` has continuously reported a
shortage, as in the last two cases. It is ``None`` while the job could restart.

`node_sets` defines live, usable and lost nodes. See docs/design/disturbances.md.
"""

from __future__ import annotations

from collections.abc import Collection

from reknit._utils.formatting import format_count, format_names
from reknit.events import Evidence
from reknit.events.job import JOIN_TIMEOUT as DEFAULT_JOIN_TIMEOUT
from reknit.job.run import sizes
from reknit.services.membership.attempts import Attempt
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.observations import has_elapsed, is_cut_off, node_is_gone
from reknit.services.membership.state import LogState
from reknit.services.membership.topology import natural_sort_key

from . import node_selection
from .node_sets import SUSPECT_AFTER, joined_nodes, last_heartbeat_at, live_nodes, usable_nodes
from .snapshot_locations import unresponsive_holders

# The time that a node has to reconnect after all heartbeats were interrupted.
_RECONNECT_SECONDS = 10.0

_MAX_NAMES = 8


def delays_final_save(log_state: LogState, local: LocalObservations, now: float) -> bool:
    """Return whether a failing run waits for unresponsive nodes that hold part of its snapshot.

    No restart follows, so this wait ends after ``unresponsive_timeout``, not ``join_timeout``.
    """
    if local.missing_since is None:
        return False
    if now - local.missing_since >= log_state.settings.unresponsive_timeout:
        return False
    return bool(unresponsive_holders(log_state, local, now))


def awaits_heartbeats(log_state: LogState, local: LocalObservations, now: float) -> bool:
    """Return whether a node was lost, and the survivors have not reported their snapshots yet."""
    attempt = log_state.attempts.latest
    if attempt is None or not attempt.lost:
        return False
    survivors = (attempt.nodes - attempt.lost.keys()) & live_nodes(log_state, local, now)
    return not survivors.issubset(local.restart.snapshot_parts)


def describe_shortage(log_state: LogState, local: LocalObservations, now: float) -> str | None:
    """Describe the nodes that a restart from the latest state lacks, or return ``None``."""
    joined = joined_nodes(log_state)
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

    if holders := unresponsive_holders(log_state, local, now):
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
    return has_too_few_nodes(log_state, local, now) or waited < DEFAULT_JOIN_TIMEOUT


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
        return []  # This service receives no heartbeats at all, so the fault is probably local.
    if not attempt.stopping and is_waiting(log_state, local, now):
        # The job could not restart without the unresponsive nodes, so let the ranks keep running.
        return []

    timeout = _heartbeat_timeout(log_state, local, attempt, now)
    return [
        make_evidence("heartbeat", node, "membership", f"no heartbeat for at least {timeout:g} s")
        for node in attempt.running_nodes
        if _has_missed_timeout(local, node, now, timeout)
    ]


def _heartbeat_timeout(
    log_state: LogState, local: LocalObservations, attempt: Attempt, now: float
) -> float:
    """Return the seconds without a heartbeat after which a node with running ranks is lost."""
    full_timeout = log_state.settings.unresponsive_timeout
    if not attempt.stopping:
        return full_timeout  # A false suspicion would cause a restart.

    has_responsive_node = any(not node_is_gone(local, node, now) for node in attempt.running_nodes)
    if attempt.planned_stop_reason and has_responsive_node:
        return full_timeout  # The ranks may be saving, and a lost node would interrupt them.

    # The ranks stop anyway, so a false suspicion costs no additional restart.
    return min(full_timeout, SUSPECT_AFTER)


def _has_missed_timeout(local: LocalObservations, node: str, now: float, timeout: float) -> bool:
    """Return whether a node has been silent for `timeout` seconds, and had time to reconnect.

    `node_is_gone` counts from zero again after an interruption of all heartbeats, such as a broker
    restart. With a timeout of 300 s and a restart every 200 s, it would never report a dead node.
    Once the node's last heartbeat is 300 s old, `node_is_gone` therefore only has to count to
    `_RECONNECT_SECONDS`.
    """
    received_at = last_heartbeat_at(local, node)
    if has_elapsed(received_at, timeout, now):
        timeout = min(timeout, _RECONNECT_SECONDS)
    return node_is_gone(local, node, now, at_least=timeout)


def _names(nodes: Collection[str]) -> str:
    return format_names(sorted(nodes, key=natural_sort_key), _MAX_NAMES)
