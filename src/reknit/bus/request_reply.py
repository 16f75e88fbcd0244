"""Request-reply between clients and services over core NATS.

Requests are not stored in the event log.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Awaitable, Callable

from nats.aio.msg import Msg

from reknit._utils import log
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError
from reknit.events.subjects import service_subject

from .connection import Connection, RequestError

_ERROR_HEADER = "reknit-error"  # Reply header that carries the handler's error message.
_MAX_ERROR_LENGTH = 500
_RETRY_INTERVAL = 0.05  # Seconds between retries while the service has no responders.

_log = log.get("bus")


@dataclasses.dataclass(slots=True)
class RequestStats:
    """Request statistics for one endpoint of a service."""

    service: str
    operation: str
    subject: str
    requests: int = 0  # Number of requests handled, including failed ones.
    failures: int = 0  # Number of requests whose handler raised.
    last_failure: str = ""  # Error message of the latest failure.
    seconds: float = 0.0  # Total time spent in the handler.

    @property
    def average_seconds(self) -> float:
        """The mean time that the handler has spent on a request."""
        if self.requests == 0:
            return 0.0
        return self.seconds / self.requests


class RequestServer:
    """Handles requests to services, each in its own asyncio task."""

    def __init__(self, connection: Connection) -> None:
        self.endpoint_stats: list[RequestStats] = []
        self._connection = connection
        self.tasks = Tasks()

    async def serve(
        self, service: str, operation: str, handler: Callable[[bytes], Awaitable[bytes]]
    ) -> None:
        """Register a handler for an endpoint of a service. See `Bus.serve` for details."""
        stats = RequestStats(service, operation, service_subject(service, operation))
        self.endpoint_stats.append(stats)

        async def reply_to(message: Msg) -> None:
            headers = None
            started = time.monotonic()
            stats.requests += 1
            try:
                data = await handler(message.data)
            except Exception as error:  # noqa: BLE001 - returned to the requester
                _log.error(
                    "request handler failed", service=service, operation=operation, exc_info=error
                )
                stats.failures += 1
                stats.last_failure = f"{type(error).__name__}: {error}"[:_MAX_ERROR_LENGTH]
                data = b""
                headers = {_ERROR_HEADER: stats.last_failure}
            stats.seconds += time.monotonic() - started

            try:
                await self._connection.publish(message.reply, data, headers=headers)
            except ReknitError as error:
                _log.warning(
                    "failed to send a reply",
                    service=service,
                    operation=operation,
                    reason=str(error),
                )

        def on_message(message: Msg) -> None:
            if expects_reply(message):
                self.tasks.start(reply_to(message))

        await self._connection.subscribe(stats.subject, on_message, queue=service)


async def request_once(
    connection: Connection, service: str, operation: str, payload: bytes, timeout: float
) -> bytes | None:
    """Send one request, and return the reply, or None if the service is not running.

    Unlike `request`, this returns an empty reply if the handler of the service raises.
    """
    try:
        reply = await connection.request(
            service_subject(service, operation), payload, timeout=timeout
        )
    except RequestError as problem:
        if problem.cause == "no_responders":
            return None
        raise
    return bytes(reply.data)


async def request(
    connection: Connection, service: str, operation: str, payload: bytes, timeout: float
) -> bytes:
    """Send a request and return the reply, waiting up to `timeout` for the service to start."""
    deadline = time.monotonic() + timeout
    subject = service_subject(service, operation)
    while True:
        await connection.wait_connected(deadline)
        try:
            remaining = max(deadline - time.monotonic(), 0.01)
            reply = await connection.request(subject, payload, timeout=remaining)
        except RequestError as problem:
            if problem.cause == "timeout" or time.monotonic() + _RETRY_INTERVAL > deadline:
                raise ControlPlaneUnreachable(
                    f"the service {service!r} is not responding at {connection.url}: {problem}",
                    hint=f"if the service is not running, start it with `reknit service {service}`",
                ) from problem
            await asyncio.sleep(_RETRY_INTERVAL)
            continue

        failure = (reply.headers or {}).get(_ERROR_HEADER)
        if failure:
            raise ControlPlaneUnreachable(
                f"the service {service!r} failed to handle the request {operation!r}: {failure}"
            )
        return bytes(reply.data)


def expects_reply(message: Msg) -> bool:
    """Return whether a NATS message is a request whose reply subject starts with `_INBOX.`.

    Replying to any other subject would let a requester publish with the service's permissions.
    """
    return message.reply.startswith("_INBOX.")
