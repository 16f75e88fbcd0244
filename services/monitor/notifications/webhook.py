"""Posts alerts to an address."""

from __future__ import annotations

import asyncio
import json
import urllib.request
from collections.abc import Awaitable, Callable, Sequence
from http.client import HTTPException

from .formats import Format
from .notice import Notice
from .sender import DeliveryError

TIMEOUT = 5.0


def posting(url: str, format_: Format) -> Callable[[Sequence[Notice]], Awaitable[None]]:
    """Return what posts notices to an address; the id of the first is the post's `Idempotency-Key`."""

    async def tell(notices: Sequence[Notice]) -> None:
        body = json.dumps(format_.body(notices)).encode()
        try:
            await asyncio.to_thread(_post, url, notices[0].id, body)
        except (OSError, HTTPException, ValueError) as error:  # ValueError: an address that cannot be one
            raise DeliveryError(str(error)) from error

    return tell


def _post(url: str, id_: str, body: bytes) -> None:
    headers = {"Content-Type": "application/json", "User-Agent": "reknit-monitor"}
    if id_:  # what is told again has none
        headers["Idempotency-Key"] = id_
    request = urllib.request.Request(url, body, headers, method="POST")  # noqa: S310 - the scheme was checked
    with urllib.request.urlopen(request, timeout=TIMEOUT) as answer:  # noqa: S310
        answer.read()
