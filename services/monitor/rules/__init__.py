"""The alert rules, grouped by topic, and the remedies that they can propose.

To add a rule, declare its alert in `AlertType`, which also describes when it is raised. Then write
a function with the decorator `rule`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import NamedTuple

from reknit.job.run import sizes
from reknit.job.status.alerts import AlertType
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View

Findings = Iterable[Finding]
# A check returns None if it cannot judge the job now, which leaves its alerts unchanged.
Check = Callable[[View], Findings | None]


class Rule(NamedTuple):
    """A check, and the alerts that it alone raises and clears."""

    check: Check
    alerts: tuple[AlertType, ...]
    heartbeats: float | None  # For how long heartbeats must have arrived, if the check needs them.
    outlasts_run: bool  # Otherwise, the end of the run clears the alerts.


RULES: list[Rule] = []


def rule(
    *alerts: AlertType, heartbeats: float | None = None, outlasts_run: bool = False
) -> Callable[[Check], Check]:
    """Return a decorator that adds a check to `RULES`."""

    def register(check: Check) -> Check:
        RULES.append(Rule(check, alerts, heartbeats, outlasts_run))
        return check

    return register


def with_replacement(view: View, finding: Finding) -> Finding:
    """Propose replacing the worker that a finding concerns."""
    worker = finding.subject
    is_ring = view.status.mode == "ring"
    action = "the worker will be replaced" if is_ring else "the ranks will be restarted"
    suggestion = _suggestion(view, f"reknit drain {worker} --replace", f"{action} automatically")
    return replace(finding, suggestion=suggestion, remedy="replace", target=worker)


def with_spare(view: View, finding: Finding) -> Finding:
    """Propose that a spare replaces the slow node that a finding concerns."""
    automatic = (
        f"once a spare node is ready, it replaces {finding.subject} automatically, unless this "
        "rank was also slow on another node; in that case, check the rank's code and data"
    )
    suggestion = _suggestion(view, finding.suggestion, automatic)
    return replace(finding, suggestion=suggestion, remedy="replace", target=finding.subject)


def with_drain(view: View, node: str, finding: Finding) -> Finding:
    """Propose draining a node. If the job needs the node, the finding's suggestion remains."""
    manual = finding.suggestion
    automatic = f"{node} will be drained automatically"
    if _can_remove(view, node):
        manual = f"reknit drain {node}"
    elif view.status.mode == "restart" and _is_automatic(view):
        # The membership service postpones the drain, and a spare may join in the meantime.
        automatic = f"{manual}; {automatic} once the job has a usable size without it"
    else:
        return finding
    suggestion = _suggestion(view, manual, automatic)
    return replace(finding, suggestion=suggestion, remedy="drain", target=node)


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
    return view.status.spec is not None and view.status.spec.predict_failures == "act"


def _can_remove(view: View, node: str) -> bool:
    status = view.status
    if not status.spec:
        return False
    if status.mode == "ring":
        others = {worker.node for worker in status.members if worker.state != "leaving"} - {node}
        return len(others) >= max(1, status.spec.min_nodes)
    workers = status.workers.values()
    by_node = Counter(worker.node for worker in workers if worker.state in ("active", "spare"))
    del by_node[node]
    ranks = list(by_node.values())
    # This is an estimate if the nodes differ in size, because it tries only one order of them.
    return any(
        nodes <= len(ranks) and sizes.is_usable(status.restart.size_limits, sum(ranks[:nodes]))
        for nodes in status.spec.permitted_node_counts
    )
