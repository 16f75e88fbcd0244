"""The rule about alerts that do not reach their recipients."""

from __future__ import annotations

from reknit.job.status.alerts import AlertType
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View

from . import Findings, rule

_ALERT = AlertType.NOTIFICATION_FAILED


@rule(_ALERT, outlasts_run=True)
def failed_deliveries(view: View) -> Findings:
    """Find the recipients whose latest delivery has failed."""
    for recipient, cause in view.delivery_failures.items():
        yield Finding(
            _ALERT,
            recipient,
            f"failed to send an alert to the {recipient}: {cause}",
            f"check REKNIT_ALERT_{recipient.upper()}; `reknit alerts --all` lists all alerts",
        )
    # The alert remains after the run. Otherwise, a second monitor would clear it at once, and the
    # first one would raise it again, without end.
    if view.status.finished:
        for (name, recipient), alert in view.status.alerts.items():
            if name == _ALERT.value.name:
                yield Finding(_ALERT, recipient, alert.reason)
