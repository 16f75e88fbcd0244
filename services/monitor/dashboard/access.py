"""Decides which HTTP requests the monitor accepts.

All functions are pure. See docs/design/security.md.
"""

from __future__ import annotations

import dataclasses
import hmac
import ipaddress
import re
from collections.abc import Mapping
from http import HTTPStatus

from reknit.security.dashboard_token import view_token

_PROBES = ("/livez", "/readyz")
# The paths for which the view-only token suffices. Any other protected path, including one that is
# added later, needs the access token.
_VIEWS = ("/stream", "/charts", "/report", "/runs", "/metrics")

_HOST = re.compile(r"(?:\[(?P<ipv6>[0-9a-f:.]+)\]|(?P<name>[\w.-]+))(?::\d+)?")


@dataclasses.dataclass(frozen=True, slots=True)
class Rejection:
    """The response to a request that is not permitted."""

    status: HTTPStatus
    message: str


_FOREIGN_HOST = Rejection(
    HTTPStatus.FORBIDDEN,
    "the dashboard is not served under this host name; use localhost or an IP address, or add "
    "the name to REKNIT_MONITOR_ALLOWED_HOSTS",
)
_NO_TOKEN = Rejection(
    HTTPStatus.UNAUTHORIZED,
    "the dashboard's access token is required; run `reknit dashboard` on the monitor's machine, "
    "or, under Compose or Kubernetes, `cat /var/lib/reknit/monitor.token` in its container",
)


@dataclasses.dataclass(frozen=True, slots=True)
class AccessPolicy:
    """The conditions under which the monitor responds to an HTTP request."""

    token: str | None = dataclasses.field(repr=False)  # With None, no token is valid.
    host_names: tuple[str, ...] = ()  # The names of the server, besides localhost and IP addresses.
    secured: bool = False  # In a secured cluster, the metrics also need a token.

    def check(self, path: str, headers: Mapping[str, str]) -> Rejection | None:
        """Return why a request is rejected, or None if it is permitted.

        The names in `headers` are lowercase.
        """
        if path in _PROBES:
            return None
        is_metrics = path == "/metrics"
        if is_metrics and not self.secured:
            return None
        # Prometheus finds the monitor through service discovery, under names that the monitor
        # cannot know.
        if not is_metrics and not self._is_own_host(headers.get("host", "")):
            return _FOREIGN_HOST
        is_static = path == "/" or path.startswith("/page/")
        if is_static or self._has_token(path, headers):
            return None
        return _NO_TOKEN

    def _is_own_host(self, header: str) -> bool:
        """Return whether a `Host` header names this server.

        The port is ignored, because a tunnel changes it.
        """
        match = _HOST.fullmatch(header.lower())
        if match is None:
            return False
        host = match["ipv6"] or match["name"]
        try:
            ipaddress.ip_address(host)
        except ValueError:
            return host.removesuffix(".") in ("localhost", *map(str.lower, self.host_names))
        return True  # DNS rebinding needs a name.

    def _has_token(self, path: str, headers: Mapping[str, str]) -> bool:
        """Return whether a request is not cross-site, and has a token that is valid for `path`."""
        is_cross_site = headers.get("sec-fetch-site", "none") not in ("same-origin", "none")
        if self.token is None or is_cross_site:
            return False
        accepted = [self.token]
        if path in _VIEWS:
            accepted.append(view_token(self.token))
        presented = headers.get("authorization", "").removeprefix("Bearer ").encode()
        return any(hmac.compare_digest(presented, token.encode()) for token in accepted)
