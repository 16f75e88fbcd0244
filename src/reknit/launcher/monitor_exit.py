"""Keeps the monitor service running until it has raised its last alert and stored the history.

A script can fail before the monitor has started.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from reknit._utils.errors import ReknitError
from reknit.bus.bus import Bus
from reknit.events.subjects import HISTORY_FLUSH, history_service
from reknit.job.status.alerts import AlertType
from reknit.job.status.model import Status

from .outcome import wait_until

_RECIPIENT_VARIABLES = ("REKNIT_ALERT_WEBHOOK", "REKNIT_ALERT_COMMAND")
_TIMEOUT = 10.0
_HANDOVER_TIMEOUT = 2.0  # The other nodes are waiting, or the machine is about to disappear.


async def wait_for_monitor(bus: Bus, status: Status, warn: Callable[[str], None]) -> None:
    """Wait if the alert has a recipient, or the job has a stored history."""
    has_history = bool(status.spec and status.spec.has_stored_history)
    if status.state == "failed" and (has_history or any(map(os.getenv, _RECIPIENT_VARIABLES))):
        alert = AlertType.JOB_FAILED.value.name
        await wait_until(lambda: any(name == alert for name, _ in status.alerts), _TIMEOUT)
    if has_history and bus.connected:
        timeout = _TIMEOUT if status.finished else _HANDOVER_TIMEOUT
        try:
            await bus.request(history_service(status.job), HISTORY_FLUSH, timeout=timeout)
        except ReknitError:
            if status.finished:
                warn("the history in the checkpoint directory may lack the end of this run")
