"""Keeps the monitor service running until it has raised the alert about a failed run."""

from __future__ import annotations

import os

from reknit.job.status.alerts import AlertType
from reknit.job.status.model import Status

from .outcome import wait_until

_RECIPIENT_VARIABLES = ("REKNIT_ALERT_WEBHOOK", "REKNIT_ALERT_COMMAND")
_TIMEOUT = 10.0


async def wait_for_failure_alert(status: Status) -> None:
    """Wait if the alert has a recipient. A script can fail before the monitor has started."""
    if status.state == "failed" and any(map(os.getenv, _RECIPIENT_VARIABLES)):
        alert = AlertType.JOB_FAILED.value.name
        await wait_until(lambda: any(name == alert for name, _ in status.alerts), _TIMEOUT)
