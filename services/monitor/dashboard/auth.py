"""The access token, which a browser needs to control jobs and to read the output of workers."""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Mapping
from pathlib import Path

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

from reknit.config.home import write_private
from reknit.runtime.errors import UsageError


def load_token(name: str) -> str:
    """Read the dashboard's access token from the file ``name``, creating the file with a random token if needed.

    Returns an empty string if ``name`` is empty.
    """
    if not name:
        return ""
    file = Path(name)
    if not file.exists():
        write_private(file, f"{secrets.token_urlsafe(24)}\n".encode())
    try:
        found = file.read_text(encoding="utf-8").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(
            f"cannot read the token file {file}: {error}",
            hint="make the file readable by the user that runs the monitor",
        ) from error
    if not found:
        raise UsageError(
            f"the token file {file} is empty",
            hint="write a long random string to the file, or delete the file to generate a new token",
        )
    return found


def is_authorized(token: str, headers: Mapping[str, str]) -> bool:
    """Return whether an HTTP request has the dashboard's access token and does not come from another website.

    The token is sent in the `Authorization` header, which browsers do not add to cross-site requests automatically.
    """
    presented = headers.get("authorization", "").removeprefix("Bearer ")
    site = headers.get("sec-fetch-site", "none")
    return bool(token) and site in ("same-origin", "none") and hmac.compare_digest(presented.encode(), token.encode())


def require_token(app: ASGIApp, token: str) -> ASGIApp:
    """Wrap `app` so that everything except static files and health probes requires the access token.

    This middleware is used in secured clusters. A browser cannot add headers to an `EventSource` request, so `/login`
    sets a cookie that grants read-only access.
    """
    proof = hmac.digest(token.encode(), b"looks", "sha256").hex()
    # The name is unique because all ports of a host share their cookies.
    name, value = f"reknit-{proof[:8]}", proof[8:]

    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        request, path = Request(scope), scope["path"]
        by_cookie = {**request.headers, "authorization": request.cookies.get(name, "")}
        authorized = bool(token) and (is_authorized(token, request.headers) or is_authorized(value, by_cookie))
        handler = app
        if not authorized and path not in ("/", "/livez", "/readyz") and not path.startswith("/page/"):
            handler = PlainTextResponse("the dashboard's access token is required", 401)
        elif path == "/login":
            response = Response(status_code=204, headers={"Cache-Control": "no-store"})
            response.set_cookie(name, value, httponly=True, samesite="strict")
            handler = response
        await handler(scope, receive, send)

    return guarded
