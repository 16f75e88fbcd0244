"""Events for alerts and for scaling requests to a node provider."""

from __future__ import annotations

from typing import Literal

from .common import Event


class Alert(Event, frozen=True, tag="monitor.alert"):
    """Reports that the monitor service raised or cleared an alert.

    Each incident is raised and cleared once.
    """

    # Stable name of the alert rule, such as `worker-lost`.
    alert: str
    # Name of the worker, node, job or step that the alert concerns.
    subject: str
    # Whether the incident started (`raised`) or ended (`cleared`).
    state: Literal["raised", "cleared"]
    # How urgently the incident needs attention.
    severity: Literal["info", "warning", "critical"]
    # Human-readable description of the condition.
    reason: str
    # Recommended action for the user, or empty if there is none.
    suggestion: str = ""
    # Incident counter per alert and subject. The raise and the clear of an incident share it.
    number: int = 0
    # The automatic remediation that would help, or empty if there is none. The membership service
    # applies the remediation only if the job has enabled that.
    remedy: Literal["", "replace", "drain", "scale"] = ""
    # The worker or node to remediate. For `scale`, the desired number of workers.
    target: str = ""
    # Further lines, such as a Python stack.
    details: str = ""
    # The form or stage of the condition. See `reknit.job.status.alerts.AlertType`.
    variant: str = ""

    @property
    def incident(self) -> str:
        """The ID of this occurrence, which ensures that a remediation is applied only once."""
        return f"{self.alert}/{self.subject}/{self.number}"


class NodesRequested(Event, frozen=True, tag="monitor.nodes"):
    """The autoscaler requested a new total number of nodes from a provider such as Slurm.

    The event is appended with compare-and-set, so only one of several monitor instances makes the
    request.
    """

    run: str
    nodes: int
    reason: str = ""
    decided_by: str = ""  # ID of the monitor instance that calls the provider.
