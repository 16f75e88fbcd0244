"""Reads the dashboard's URL from the files that the monitor service writes."""

from __future__ import annotations

import sys
from concurrent.futures import Future
from typing import NamedTuple

from reknit._utils import output, state_files
from reknit.config.address import join
from reknit.config.address_family import loopback
from reknit.config.child_process_env import Endpoint
from reknit.config.home import ControlDirectory
from reknit.security.dashboard_token import TOKEN_FILE

from .dashboard_url import read_token, with_token

# The monitor service writes the dashboard's port to this file, or the reason why it has none.
DASHBOARD_PORT_FILE = "monitor.port"


class DashboardMessage(NamedTuple):
    """A message with the dashboard's URL, or with the reason why it is unavailable."""

    text: str
    is_available: bool


class DashboardReader:
    """Reads the message about the dashboard in the background, because storage may hang."""

    def __init__(self, directory: ControlDirectory) -> None:
        self._directory = directory
        self._message: DashboardMessage | None = None
        self._pending_read: Future[None] | None = None

    def poll(self, endpoint: Endpoint) -> DashboardMessage | None:
        """Return the result of the last read, and start a new read unless one is in progress."""

        def read() -> None:
            self._message = read_dashboard_message(self._directory, endpoint)

        if self._pending_read is None or self._pending_read.done():
            self._pending_read = state_files.writer.call(read)
        return self._message


def read_dashboard_message(
    directory: ControlDirectory, endpoint: Endpoint | None
) -> DashboardMessage | None:
    """Return the message about the dashboard, or None until the monitor service has started."""
    try:
        content = (directory.path / DASHBOARD_PORT_FILE).read_text().strip()
    except OSError:
        return None
    if not content.isdecimal():
        return DashboardMessage(f"dashboard unavailable: {content}", is_available=False)

    url = with_token(
        f"http://{join(loopback(), int(content))}/",
        read_token(directory.path / TOKEN_FILE),
        on_terminal=output.is_terminal(sys.stderr),
        secured=endpoint is None or bool(endpoint.key),
    )
    return DashboardMessage(f"dashboard: {url}", is_available=True)
