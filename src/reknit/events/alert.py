"""What the monitor raises and clears, what people want to hear nothing of, and what a provider is asked for."""

from __future__ import annotations

from typing import Literal

from .common import Event


class Alert(Event, frozen=True, tag="monitor.alert"):
    """Raised once, cleared once."""

    alert: str  # stable name of the rule, e.g. `worker-lost`.
    subject: str  # what it is about: a worker, a node, the job
    state: Literal["raised", "cleared"]
    severity: Literal["info", "warning", "critical"]
    reason: str
    suggestion: str = ""
    number: int = 0  # counts the raisings of this alert and subject; raised and cleared of one incident share it
    remedy: Literal["", "replace", "drain", "scale"] = ""
    """What would help; "": nothing that the cluster can do. Membership does it where the job wants that."""
    target: str = ""  # worker or node of the remedy; of `scale` the number of workers
    details: str = ""  # Further lines, such as a Python stack.
    variant: str = ""  # The form or stage of the condition. See `reknit.status.alerts.AlertType`.

    @property
    def incident(self) -> str:
        """Names this raising: what follows from it says so, and follows once."""
        return f"{self.alert}/{self.subject}/{self.number}"


class AlertSilenced(Event, frozen=True, tag="monitor.silenced"):
    """Nobody is notified of these alerts for a while; they are raised and cleared as ever. The newest word holds."""

    alert: str  # name of the alerts; `all`: whatever is raised
    until: float  # seconds since the epoch by the broker's clock; not later than now: the silence is over
    subject: str = ""  # only those about this worker, node (and its workers) or job; empty: all
    seconds: float = 0.0  # how long it lasts in all
    reason: str = ""


class NodesAsked(Event, frozen=True, tag="monitor.nodes"):
    """The provider is asked for so many nodes in all. Appended with compare-and-set: one monitor of several does it."""

    run: str
    nodes: int
    reason: str = ""
    decided_by: str = ""  # the monitor that does it
