"""Routes the replies that arrive on a NATS connection."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Iterator

from nats.aio.msg import Msg


class Inbox:
    """Matches NATS replies to pending requests."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        # The owner subscribes to this subject and calls `on_reply`.
        self.subject = f"{self._prefix}.*"
        self._pending: dict[str, tuple[str, asyncio.Future[Msg]]] = {}

    @contextlib.contextmanager
    def pending_request(self, request_subject: str) -> Iterator[tuple[str, asyncio.Future[Msg]]]:
        """Register a pending NATS request, and yield its reply subject and a future for the reply.

        `request_subject` is the subject to which the request is sent.
        """
        # Random, so that a responder cannot forge replies to other requests.
        token = secrets.token_hex(8)
        future: asyncio.Future[Msg] = asyncio.get_running_loop().create_future()
        self._pending[token] = (request_subject.lower(), future)
        try:
            yield f"{self._prefix}.{token}", future
        finally:
            del self._pending[token]
            if future.done() and not future.cancelled():
                # Mark the exception as retrieved, in case the request was cancelled.
                future.exception()

    def on_reply(self, message: Msg) -> None:
        """Deliver a NATS reply to the request that is waiting for it. Late replies are ignored."""
        _, _, token = message.subject.rpartition(".")
        if token not in self._pending:
            return
        _subject, future = self._pending[token]
        if not future.done():
            future.set_result(message)

    def fail(self, make_error: Callable[[], Exception], request_subject: str | None = None) -> None:
        """Fail pending NATS requests with the exception that `make_error` returns.

        If `request_subject` is given, only the requests to that subject (in lowercase) fail.
        """
        for subject, future in self._pending.values():
            if not future.done() and request_subject in (None, subject):
                future.set_exception(make_error())
