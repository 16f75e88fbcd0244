"""Chooses the corrective action for a predicted failure, according to the job's settings.

The monitor only includes the action in the alert. The membership service performs the action if it
is safe.
"""

from __future__ import annotations

from collections import Counter
from typing import TypedDict

from reknit.job.run import sizes
from reknit.services.monitor.alerting import Remedy
from reknit.services.monitor.state import View


class Remediation(TypedDict):
    """The corrective action that an alert proposes, and the suggestion for the user."""

    suggestion: str
    remedy: Remedy
    target: str


def suggest(suggestion: str) -> Remediation:
    """Return the alert fields for a suggestion that only the user can follow."""
    return Remediation(suggestion=suggestion, remedy="", target="")


def replace(view: View, worker: str) -> Remediation:
    """Return the alert fields that propose replacing a worker."""
    action = "the ranks will be restarted"
    if view.status.mode == "ring":
        action = "the worker will be replaced"
    suggestion = _suggestion(view, f"reknit drain {worker} --replace", f"{action} automatically")
    return Remediation(suggestion=suggestion, remedy="replace", target=worker)


def drain(view: View, node: str, fallback: str) -> Remediation:
    """Propose draining a node, or suggest `fallback` if the job needs the node.

    With automatic actions in restart mode, the drain is proposed in both cases. The membership
    service then postpones it until the job can continue without the node.
    """
    automatic = f"{node} will be drained automatically"
    if view.status.spec is not None and can_remove_node(view, node):
        return Remediation(
            suggestion=_suggestion(view, f"reknit drain {node}", automatic),
            remedy="drain",
            target=node,
        )
    # A spare may join while the alert is active.
    if view.status.mode == "restart" and _is_automatic(view):
        postponed = f"{fallback}; {automatic} once the job has a usable size without it"
        return Remediation(
            suggestion=_suggestion(view, fallback, postponed), remedy="drain", target=node
        )
    return suggest(fallback)


def _suggestion(view: View, manual: str, automatic: str) -> str:
    if not _is_automatic(view):
        return manual
    if view.lacks_state:
        return (
            f"{manual} (reknit does not act by itself, because a restart without reknit.State "
            "would lose steps)"
        )
    return automatic


def _is_automatic(view: View) -> bool:
    spec = view.status.spec
    return spec is not None and spec.predict_failures == "act"


def can_remove_node(view: View, node: str) -> bool:
    """Return whether the job would still have a usable number of nodes without `node`."""
    spec = view.status.spec
    if spec is not None and spec.mode == "restart":
        workers = view.status.workers.values()
        ranks_by_node = Counter(
            worker.node for worker in workers if worker.state in ("active", "spare")
        )
        ranks = [count for name, count in ranks_by_node.items() if name != node]
        # This is an estimate if the nodes differ in size, because it tries only one order of them.
        world_sizes = (
            sum(ranks[:nodes]) for nodes in spec.permitted_node_counts if nodes <= len(ranks)
        )
        return any(sizes.is_usable(view.status.size_limits, size) for size in world_sizes)
    others = {worker.node for worker in view.status.members if worker.state != "leaving"} - {node}
    return len(others) >= max(1, view.min_nodes)
