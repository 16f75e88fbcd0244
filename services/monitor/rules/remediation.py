"""Chooses the corrective action for a predicted failure, according to the job's settings.

The monitor only includes the action in the alert. The membership service performs the action if it is safe.
"""

from __future__ import annotations

from typing import TypedDict

from reknit.services.monitor.alerting import Remedy
from reknit.services.monitor.state import View


class Remediation(TypedDict):
    """The corrective action that an alert proposes, such as draining a node, and the suggestion shown to the user."""

    suggestion: str
    remedy: Remedy
    target: str


def replace(view: View, worker: str) -> Remediation:
    """Return the alert fields that propose replacing a worker."""
    suggestion = (
        "the worker will be replaced automatically" if _is_automatic(view) else f"reknit drain {worker} --replace"
    )
    return Remediation(suggestion=suggestion, remedy="replace", target=worker)


def drain(view: View, node: str, fallback: str = "") -> Remediation:
    """Return the alert fields that propose draining a node, or the suggestion `fallback` if the job needs the node."""
    if view.status.spec is None or not can_remove_node(view, node):
        return Remediation(suggestion=fallback, remedy="", target="")
    suggestion = f"{node} will be drained automatically" if _is_automatic(view) else f"reknit drain {node}"
    return Remediation(suggestion=suggestion, remedy="drain", target=node)


def _is_automatic(view: View) -> bool:
    spec = view.status.spec
    return spec is not None and spec.predict_failures == "act"


def can_remove_node(view: View, node: str) -> bool:
    """Return whether the job would still have its minimum number of nodes without `node`."""
    others = {w.node for w in view.status.members if w.state != "leaving"} - {node}
    return len(others) >= max(1, view.status.spec.min_nodes if view.status.spec else 1)
