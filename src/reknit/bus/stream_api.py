"""The JetStream requests that `EventLog`, `StreamVerifier` and `StreamSetup` share."""

from __future__ import annotations

from typing import Any

from .connection import Connection
from .jetstream import NOT_FOUND, JetStreamError, call, stream_info
from .replay import PendingReads

_REPLY_TIMEOUT = 5.0


class StreamApi:
    """Sends each request once. A failure raises `RequestError` or `JetStreamError`."""

    def __init__(self, connection: Connection, reads: PendingReads) -> None:
        self._connection = connection
        self._reads = reads

    async def call(self, operation: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        """Send a request, such as `STREAM.NAMES`, and return the reply."""
        return await call(self._connection, operation, body, timeout=_REPLY_TIMEOUT)

    async def fetch_info(self, name: str) -> dict[str, Any] | None:
        """Return a stream's configuration and state, or None if the stream does not exist."""
        try:
            async with self._reads.track():
                return await stream_info(self._connection, name, timeout=_REPLY_TIMEOUT)
        except JetStreamError as refused:
            if refused.code not in NOT_FOUND:
                raise
            return None
