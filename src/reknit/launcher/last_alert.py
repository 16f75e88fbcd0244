"""Keeps the monitor service running until it has raised the alert about a failed run."""

from __future__ import annotations

import asyncio
import os
import time

from reknit.job.status.alerts import AlertType
from reknit.job.status.model import Status

_RECIPIENT_VARIABLES = ("REKNIT_ALERT_WEBHOOK", "REKNIT_ALERT_COMMAND")
_TIMEOUT = 10.0
_POLL_INTERVAL = 0.05


async def wait_for_failure_alert(status: Status) -> None:
    """Wait if the alert has a recipient. A script can fail before the monitor has started."""
    has_failed = status.finished is not None and status.finished.outcome == "failed"
    if not has_failed or not any(os.getenv(name) for name in _RECIPIENT_VARIABLES):
        return
    deadline = time.monotonic() + _TIMEOUT
    while time.monotonic() < deadline:
        if any(name == AlertType.JOB_FAILED.value.name for name, _ in status.alerts):
            return
        await asyncio.sleep(_POLL_INTERVAL)
