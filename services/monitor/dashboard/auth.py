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


def token_from(name: str) -> str:
    """Return the token in the file ``name``, and create the file if it is missing. An empty name gives no token."""
    if not name:
        return ""
    file = Path(name)
    if not file.exists():
        write_private(file, f"{secrets.token_urlsafe(24)}\n".encode())
    try:
        found = file.read_text(encoding="utf-8").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(
            f"the token file {file} cannot be read: {error}", hint="the monitor's user must be able to"
        ) from error
    if not found:
        raise UsageError(f"the token file {file} is empty", hint="put a long random text into it, or remove it")
    return found


def allows(token: str, headers: Mapping[str, str]) -> bool:
    """True if a request brings the token, and comes from the page itself or from no page at all.

    It is in a header of its own, so another site's page cannot send it even if a browser would add cookies.
    """
    said = headers.get("authorization", "").removeprefix("Bearer ")
    site = headers.get("sec-fetch-site", "none")
    return bool(token) and site in ("same-origin", "none") and hmac.compare_digest(said.encode(), token.encode())


def only_with_token(app: ASGIApp, token: str) -> ASGIApp:
    """In a secured cluster: nothing but the page's own files and the probes is shown without the token.

    A browser cannot add a header to a stream of events, so `/login` gives it a cookie, which is good for looking only.
    """
    proof = hmac.digest(token.encode(), b"looks", "sha256").hex()
    name, value = f"reknit-{proof[:8]}", proof[8:]  # all ports of a host share their cookies

    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        request, path = Request(scope), scope["path"]
        by_cookie = {**request.headers, "authorization": request.cookies.get(name, "")}
        known = bool(token) and (allows(token, request.headers) or allows(value, by_cookie))
        answer = app
        if not known and path not in ("/", "/livez", "/readyz") and not path.startswith("/page/"):
            answer = PlainTextResponse("this needs the page's token", 401)
        elif path == "/login":
            welcome = Response(status_code=204, headers={"Cache-Control": "no-store"})
            welcome.set_cookie(name, value, httponly=True, samesite="strict")
            answer = welcome
        await answer(scope, receive, send)

    return guarded
