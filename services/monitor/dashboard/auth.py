"""Loads the dashboard's access token, and applies the access policy to every HTTP request."""

from __future__ import annotations

import os
import secrets
import socket
from pathlib import Path

from starlette.datastructures import Headers
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from reknit._utils import log
from reknit._utils.errors import UsageError
from reknit.config.home import Home, write_private
from reknit.config.settings import MonitorSettings
from reknit.config.value_types import split_list
from reknit.security.dashboard_token import TOKEN_FILE

from .access import AccessPolicy

_log = log.get("monitor")


def load_policy(settings: MonitorSettings, *, secured: bool) -> tuple[AccessPolicy, Path | None]:
    """Return the access policy and the file that holds its token.

    If the token cannot be loaded, the dashboard is locked and the file is None. The alerts must
    work regardless.
    """
    names = (
        socket.gethostname(),
        *split_list(f"{settings.monitor_host},{settings.monitor_allowed_hosts}"),
    )
    try:
        if settings.monitor_token_file:
            file = Path(settings.monitor_token_file)
        else:
            file = Home.at(os.environ.get("REKNIT_HOME", "")).root / TOKEN_FILE
        return AccessPolicy(_load_token(file), names, secured), file.absolute()
    except UsageError as error:
        _log.error(
            "dashboard is locked: failed to load the access token",
            reason=str(error),
            hint=error.hint,
        )
        return AccessPolicy(None, names, secured), None


def _load_token(file: Path) -> str:
    """Read the access token from a file. A missing file is created with a random token."""
    try:
        if not file.exists():
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_private(file, f"{secrets.token_urlsafe(24)}\n".encode())
        token = file.read_text(encoding="utf-8").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(
            f"cannot use the token file {file}: {error}",
            hint="set REKNIT_MONITOR_TOKEN_FILE to a file that the monitor can read or create",
        ) from error
    if not token:
        raise UsageError(
            f"the token file {file} is empty",
            hint=(
                "write a long random string to the file, or delete the file to generate a new token"
            ),
        )
    return token


def enforce(app: ASGIApp, policy: AccessPolicy) -> ASGIApp:
    """Wrap `app` so that it receives only the requests that `policy` permits."""

    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        rejection = policy.check(scope["path"], Headers(scope=scope))
        handler = app
        if rejection is not None:
            handler = PlainTextResponse(rejection.message, rejection.status)
        await handler(scope, receive, send)

    return guarded
