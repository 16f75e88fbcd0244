"""Chooses the remedy for a predicted failure, according to the job's settings.

The monitor only names the remedy in the alert. The membership service carries it out if the run can continue safely.
"""

from __future__ import annotations

from typing import TypedDict

from reknit.services.monitor.alerting import Remedy
from reknit.services.monitor.state import View


class Remediation(TypedDict):
    """Fields of a finding."""

    suggestion: str
    remedy: Remedy
    target: str


def replace(view: View, worker: str, else_: str = "") -> Remediation:
    """Another process takes the worker's place; `else_`: what to do by hand, where only that is asked for."""
    mode = mode_of(view)
    if mode == "observe":
        return Remediation(suggestion=else_, remedy="", target="")
    said = "another worker takes its place before that" if mode == "act" else f"reknit drain {worker} --replace"
    return Remediation(suggestion=said, remedy="replace", target=worker)


def drain(view: View, node: str, else_: str = "") -> Remediation:
    """The node's workers leave it, if the job can do without them."""
    mode = mode_of(view)
    if mode == "observe" or not can_spare(view, node):
        return Remediation(suggestion=else_, remedy="", target="")
    said = f"{node} leaves the job before that" if mode == "act" else f"reknit drain {node}"
    return Remediation(suggestion=said, remedy="drain", target=node)


def mode_of(view: View) -> str:
    """Return what is to follow from what is foreseen; a group that starts again at each change is left alone."""
    spec = view.status.spec
    if spec is None:
        return "observe"
    return "suggest" if view.status.mode != "ring" and spec.foresee == "act" else spec.foresee


def can_spare(view: View, node: str) -> bool:
    """True if enough nodes with workers are left without this one."""
    others = {w.node for w in view.status.members if w.state != "leaving"} - {node}
    return len(others) >= max(1, view.status.spec.min_nodes if view.status.spec else 1)
