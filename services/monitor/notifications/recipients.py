"""Creates the senders of alert notifications from the monitor's settings."""

from __future__ import annotations

from reknit.config.settings import MonitorSettings

from .command import running
from .formats import FORMATS, format_for
from .notice import SEVERITIES
from .sender import Sender
from .webhook import posting


def recipients(settings: MonitorSettings) -> list[Sender]:
    """Return a sender for the webhook and one for the command, if they are set."""
    url, command, wait = settings.alert_webhook, settings.alert_command, settings.alert_group
    name = format_for(url) if settings.alert_format == "auto" else settings.alert_format
    severities = SEVERITIES[SEVERITIES.index(settings.alert_severity) :]
    found = []
    if url:
        format_ = FORMATS[name]
        found.append(
            Sender(
                "webhook",
                posting(url, format_),
                wait=(wait if format_.waits else 0.0) if format_.together else None,
                severities=severities,
                renewed=format_.renewed,
            )
        )
    if command:
        found.append(Sender("command", running(command), wait=wait, severities=severities))
    return found
