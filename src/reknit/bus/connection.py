"""A NATS connection that reconnects indefinitely and reports failures promptly.

It adds the following to nats-py:

* A pending request fails immediately when the connection breaks or the broker denies its subject.
  nats-py waits for the timeout in both cases.
* `subscribe` raises if the broker denies the subject. nats-py only calls an error callback.
* The first connection attempt has a timeout and reports why it failed. It does not retry rejected
  credentials.
* After some errors nats-py closes its client, or stops reconnecting. The connection then creates a
  new client and subscribes again.
"""

from __future__ import annotations

import asyncio
import functools
import json
import re
import secrets
import ssl
import time
import zlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal
from urllib.parse import unquote, urlsplit

import nats.errors
from nats.aio.client import Client, Server
from nats.aio.msg import Msg
from nats.aio.subscription import Subscription

from reknit._utils import log
from reknit._utils.background_tasks import Tasks, resolve, wait_for_event, wait_for_first
from reknit._utils.backoff import jitter, pauses
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, Unauthorized, describe_error
from reknit.config.child_process_env import Endpoint
from reknit.security.key_file import BROKER_NAME, tls_context

from ._compat import MovingClient, TlsClient, server_info
from .key_login import KeyLogin, Refusal, refusal
from .url_file import read_url

# A subscription drops the messages beyond these two limits, unless it is to an inbox.
PENDING_MESSAGES = 64 * 1024
PENDING_BYTES = 64 << 20
INBOX = "_INBOX"

_RECONNECT_WAIT = 0.1  # Seconds between the first connection attempts, without the jitter.
# Seconds without a reconnect attempt after which nats-py's reconnect task is presumed dead.
_RECONNECT_STALL_TIMEOUT = 15.0
_MAX_NEW_CLIENT_PAUSE = 5.0
_PERMISSION_VIOLATION = re.compile(r'permissions violation for (publish|subscription) to "([^"]+)"')

_log = log.get("bus")


class RequestError(ControlPlaneUnreachable):
    """A temporary failure. The broker may have the request, unless it had no responders."""

    def __init__(
        self,
        message: str,
        cause: Literal["interrupted", "timeout", "no_responders"] = "interrupted",
    ) -> None:
        super().__init__(message)
        self.cause = cause


class Forbidden(Unauthorized):
    """Raised when the broker accepts the credentials but denies access to a subject."""


@dataclass(eq=False)
class Subscriber:
    """A subscription that moves from one nats-py client to its replacement."""

    subject: str
    callback: Callable[[Msg], None]
    active: set[Subscriber]  # The connection's subscribers, which include this one until `stop`.
    queue: str = ""
    on_drop: Callable[[], None] | None = None
    dropped: int = 0
    is_denied: bool = False
    subscription: Subscription | None = None

    async def activate(self, client: Client) -> None:
        """Subscribe on a client, in place of any earlier subscription."""
        # Even on the same client, that one cannot be kept: a failed handshake discards it.
        await self._unsubscribe()
        is_unlimited = self.subject.startswith(INBOX)
        self.subscription = await client.subscribe(
            self.subject,
            queue=self.queue,
            cb=self._on_message,
            pending_msgs_limit=0 if is_unlimited else PENDING_MESSAGES,
            pending_bytes_limit=0 if is_unlimited else PENDING_BYTES,
        )
        if self not in self.active:  # The owner can call `stop` while a new client connects.
            await self._unsubscribe()

    @property
    def pending(self) -> int:
        """The number of received messages that have not been passed to the callback yet."""
        return self.subscription.pending_msgs if self.subscription else 0

    async def stop(self) -> None:
        """Cancel the subscription. Its callback receives no further messages."""
        self.active.discard(self)
        await self._unsubscribe()

    async def _unsubscribe(self) -> None:
        if self.subscription:
            with suppress(nats.errors.Error):  # It or its client is already closed.
                await self.subscription.unsubscribe()

    async def _on_message(self, message: Msg) -> None:
        try:
            if self in self.active:
                self.callback(message)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - must not end the subscription
            # A synchronous callback cannot be cancelled, so it has raised a CancelledError itself.
            _log.error("subscription callback failed", subject=message.subject, exc_info=error)


class Connection:
    """A connection to the broker, which exists from `open` until `close`."""

    def __init__(self, endpoint: Endpoint, name: str) -> None:
        self.url = redact_url(endpoint.url)
        self.login = KeyLogin(endpoint) if endpoint.key else None
        self.is_restricted = self.login is not None and self.login.role != "service"
        self.on_lost: list[Callable[[], None]] = []
        self.on_reconnect: list[Callable[[], None]] = []
        # The queues of the replays in progress, which `interrupt` ends with None.
        self.replays: set[asyncio.Queue[Msg | None]] = set()
        self._endpoint = endpoint
        self._name = name
        self._client = self._new_client()
        self._inbox = self.new_inbox()
        # The lowercase subject and the future of each pending request, by reply subject.
        self._requests: dict[str, tuple[str, asyncio.Future[Msg | ReknitError]]] = {}
        self._subscribers: set[Subscriber] = set()
        self._subscribers.add(Subscriber(f"{self._inbox}.*", self._on_reply, self._subscribers))
        self._usable = asyncio.Event()  # Set while all subscriptions are active.
        self._closing = False
        self._last_error = ""
        self._last_error_at = 0.0
        self._refusal: asyncio.Future[Refusal] = asyncio.Future()
        # At most one task, because two would keep closing each other's client.
        self._recovery = Tasks()

    @classmethod
    async def open(cls, endpoint: Endpoint, *, name: str, timeout: float) -> Connection:
        """Connect within `timeout` seconds. Rejected credentials raise `Unauthorized` sooner."""
        connection = cls(endpoint, name)
        try:
            await connection._connect(timeout)
        except BaseException:
            await connection.close()
            raise
        return connection

    async def close(self) -> None:
        """Close the connection and fail all pending requests."""
        self._closing = True
        self._usable.clear()
        self._recovery.cancel()
        self.interrupt("the connection was closed")
        await _close_client(self._client)

    @property
    def connected(self) -> bool:
        """Whether the connection is usable now."""
        return self._usable.is_set() and self._client.is_connected

    @property
    def server(self) -> dict[str, Any]:
        """The INFO message of the connected broker."""
        return server_info(self._client)

    @property
    def client_id(self) -> int:
        """The `connection_id` of this connection."""
        return connection_id(self.server.get("server_id", ""), self._client.client_id or 0)

    @property
    def clustered(self) -> bool:
        """Whether the connected broker is part of a cluster."""
        return bool(self.server.get("cluster"))

    @property
    def max_payload(self) -> int:
        """The bytes that the broker and the account allow in a message, including its headers."""
        return self._client.max_payload

    async def wait_connected(self, deadline: float) -> None:
        """Wait for the connection. Raise if the deadline passes or the login is rejected."""
        while not self.connected:
            if self._closing:
                raise self._unreachable("the connection was closed")
            self._raise_if_refused()
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                raise self._unreachable("the connection is down")
            if self._usable.is_set():
                # nats-py has seen the disconnect, and its callback is about to run.
                await asyncio.sleep(0.005)
            await wait_for_event(self._usable, timeout=min(remaining, 0.25))

    # Messages

    def new_inbox(self) -> str:
        """Return a new, unique subject on which to receive replies."""
        return f"{self.login.inbox if self.login else INBOX}.{random_token()}"

    async def publish(
        self,
        subject: str,
        payload: bytes = b"",
        *,
        reply: str = "",
        headers: dict[str, str] | None = None,
    ) -> None:
        """Publish a message without waiting for an acknowledgment."""
        # nats-py does not count the headers, and the broker disconnects a client that sends more.
        size = len(payload) + _header_bytes(headers)
        if size > self.max_payload:
            raise ReknitError(
                f"a message of {size} bytes on {subject} exceeds the broker's limit of "
                f"{self.max_payload} bytes"
            )
        try:
            # Copy the headers, because nats-py may modify them.
            await self._client.publish(subject, payload, reply, dict(headers) if headers else None)
        except nats.errors.Error as error:
            raise RequestError(f"the connection to {self.url} is down: {error}") from error

    async def request(
        self,
        subject: str,
        payload: bytes = b"",
        *,
        headers: dict[str, str] | None = None,
        timeout: float = 2.0,
    ) -> Msg:
        """Return the first reply to a request, or raise `RequestError` or `Forbidden`."""
        if subject and not self.connected:
            raise RequestError(f"the connection to {self.url} is down")
        inbox = f"{self._inbox}.{random_token()}"
        future: asyncio.Future[Msg | ReknitError] = asyncio.Future()
        self._requests[inbox] = (subject.lower(), future)
        try:
            await self.publish(subject or inbox, payload, reply=inbox, headers=headers)
            async with asyncio.timeout(timeout):
                reply = await future
        except TimeoutError:
            raise RequestError(
                f"no reply on {subject or self.url} within {timeout:g} s", "timeout"
            ) from None
        finally:
            del self._requests[inbox]
        if isinstance(reply, ReknitError):
            raise reply
        if status_of(reply) == "503":
            raise RequestError(f"no responders on {subject}", "no_responders")
        return reply

    async def round_trip(self, timeout: float) -> None:
        """Wait until the broker has processed all messages sent so far."""
        await self.request("", timeout=timeout)  # Without a subject, a request is its own reply.

    async def survey(self, subject: str, seconds: float) -> list[dict[str, Any]]:
        """Send a request, and return all JSON objects that arrive as replies within `seconds`."""
        replies = []

        def on_reply(message: Msg) -> None:
            with suppress(ValueError, TypeError):  # A status, or a reply in another protocol.
                replies.append(dict(json.loads(message.data)))

        subscriber = await self.subscribe(self.new_inbox(), on_reply)
        try:
            await self.publish(subject, reply=subscriber.subject)
            await asyncio.sleep(seconds)
        finally:
            await subscriber.stop()
        return replies

    async def subscribe(
        self, subject: str, callback: Callable[[Msg], None], *, queue: str = ""
    ) -> Subscriber:
        """Call `callback` for each message on a subject in order, and log its exceptions.

        Of the subscribers with the same `queue`, only one receives each message.
        """
        subscriber = Subscriber(subject, callback, self._subscribers, queue)
        self._subscribers.add(subscriber)
        try:
            # If the connection breaks, nats-py or `_replace_client` subscribes again.
            with suppress(RequestError, nats.errors.Error):
                await subscriber.activate(self._client)
                if self.connected:
                    await self.round_trip(timeout=2.0)  # A denial arrives before the reply.
            if subscriber.is_denied:
                raise self._forbidden("subscribe", subject)
        except BaseException:
            await subscriber.stop()
            raise
        return subscriber

    def interrupt(self, reason: str, prefixes: str | tuple[str, ...] = "") -> None:
        """Fail all replays, and the pending requests whose subjects have a lowercase prefix."""
        for queue in self.replays:
            queue.put_nowait(None)
        for subject, future in self._requests.values():
            if subject.startswith(prefixes):
                resolve(future, RequestError(f"{self.url}: {reason}"))

    def _on_reply(self, message: Msg) -> None:
        if message.subject in self._requests:
            _subject, future = self._requests[message.subject]
            resolve(future, message)

    # Connecting and reconnecting

    def _new_client(self) -> Client:
        client = MovingClient()
        if self.login:
            client = self.login.client()
        elif certificate := self._endpoint.certificate:
            client = TlsClient(lambda: tls_context("", certificate))
        elif "tls://" in self._endpoint.url:
            client = TlsClient(functools.cache(ssl.create_default_context))
        if self._endpoint.url_file:
            client.locate = self._locate
        return client

    def _locate(self) -> str:
        self.url = read_url(self._endpoint.url_file) or self.url
        return self.url

    async def _connect(self, timeout: float) -> None:
        """Connect the current client, and activate all subscriptions on it."""
        client = self._client
        deadline = time.monotonic() + timeout
        self._refusal = asyncio.Future()
        connecting = asyncio.create_task(self._connect_client(client))
        try:
            await wait_for_first(connecting, self._refusal, timeout=timeout)
            self._raise_if_refused()
            if not connecting.done():
                raise RequestError(f"no response within {timeout:g} s")
            connecting.result()
            for subscriber in list(self._subscribers):
                await subscriber.activate(client)
            await self._confirm_connected(deadline)
        except (RequestError, OSError, nats.errors.Error, ValueError) as error:
            raise self._unreachable(str(error)) from error
        finally:
            if connecting.cancel():
                await wait_for_first(connecting, timeout=1.0)
        self._usable.set()

    async def _connect_client(self, client: Client) -> None:
        def if_current(callback: Callable[..., None]) -> Callable[..., Awaitable[None]]:
            async def call(*args: Any) -> None:
                if client is self._client and not self._closing:
                    callback(*args)

            return call

        urls = [url.strip() for url in self._endpoint.url.split(",")]
        # nats-py would not decode a URL's credentials, but it sends explicit ones to all servers.
        logins = {(parts.username, parts.password) for parts in map(urlsplit, urls)}
        user, password = logins.pop() if len(logins) == 1 else (None, None)
        await client.connect(
            urls,
            name=self._name,
            user=self._endpoint.user or unquote(user or "") or None,
            password=self._endpoint.password or unquote(password or "") or None,
            tls_hostname=BROKER_NAME if self.login or self._endpoint.certificate else None,
            error_cb=if_current(self._on_error),
            disconnected_cb=if_current(self._on_disconnected),
            reconnected_cb=if_current(self._on_reconnected),
            closed_cb=if_current(self._on_closed),
            connect_timeout=2,
            reconnect_time_wait=_RECONNECT_WAIT,  # type: ignore[arg-type] # A fraction works.
            max_reconnect_attempts=-1,
            ping_interval=2,
            max_outstanding_pings=2,
            reconnect_to_server_handler=choose_server,
            # Effectively unlimited, because the publishers limit what they send while disconnected.
            pending_size=1 << 30,
            **(self.login.options() if self.login else {}),
        )

    async def _confirm_connected(self, deadline: float) -> None:
        """Wait for a round trip, because nats-py reports an interrupted handshake as a success."""
        while True:
            try:
                return await self.round_trip(max(deadline - time.monotonic(), _RECONNECT_WAIT))
            except RequestError:
                if time.monotonic() + _RECONNECT_WAIT > deadline:
                    raise
                await asyncio.sleep(_RECONNECT_WAIT)  # nats-py reconnects in the meantime.

    def _on_error(self, error: Exception) -> None:
        """Route an error that nats-py reports asynchronously to the operation that it concerns."""
        self._last_error_at = time.monotonic()
        if isinstance(error, nats.errors.SlowConsumerError):
            self._on_drop(error.sub)
        elif denial := _PERMISSION_VIOLATION.search(str(error).lower()):
            self._on_denial(*denial.groups())
        elif rejection := refusal(error, self._endpoint):
            resolve(self._refusal, rejection)
        else:
            self._last_error = describe_error(error)

    def _on_drop(self, subscription: Subscription) -> None:
        for subscriber in self._subscribers:
            if subscriber.subscription is subscription:
                if not subscriber.dropped:
                    _log.warning(
                        "dropped messages because the subscriber is too slow",
                        subject=subscriber.subject,
                    )
                subscriber.dropped += 1
                if subscriber.on_drop:
                    subscriber.on_drop()

    def _on_denial(self, operation: str, denied: str) -> None:
        _log.error("the broker denied permission", what=operation, subject=denied)
        if operation == "subscription":
            for subscriber in self._subscribers:
                subscriber.is_denied |= subscriber.subject.lower() == denied
        else:
            for subject, future in self._requests.values():
                if subject == denied:
                    resolve(future, self._forbidden(operation, subject))

    def _on_disconnected(self) -> None:
        self._last_error_at = time.monotonic()
        self.interrupt("the connection was lost")
        if self._usable.is_set():
            self._usable.clear()
            self._recovery.cancel()
            self._recovery.start(self._watch_reconnect())
            for callback in self.on_lost:
                callback()

    def _on_reconnected(self) -> None:
        self._refusal = asyncio.Future()
        self._usable.set()
        for callback in self.on_reconnect:
            callback()

    def _on_closed(self) -> None:
        self._recovery.cancel()
        self._recovery.start(self._replace_client("the client library closed the connection"))

    async def _watch_reconnect(self) -> None:
        # nats-py reports an error for each failed attempt.
        while not await wait_for_event(self._usable, timeout=1.0):
            if time.monotonic() - self._last_error_at > _RECONNECT_STALL_TIMEOUT:
                await self._replace_client("the client library stopped reconnecting")

    async def _replace_client(self, reason: str) -> None:
        """Try new nats-py clients with backoff, until one connects or `close` is called."""
        _log.warning(
            "reconnecting with a new NATS client",
            url=self.url,
            reason=reason,
            error=self._last_error,
        )
        backoff = pauses(_RECONNECT_WAIT, _MAX_NEW_CLIENT_PAUSE, spread=0.5)
        pause = 0.0
        while not self._closing:
            self._usable.clear()
            old_client = self._client
            self._client = self._new_client()
            await _close_client(old_client)
            await asyncio.sleep(pause)
            try:
                await self._connect(timeout=30.0)
            except ControlPlaneUnreachable as error:
                # This includes `Unauthorized`, because the broker may accept the credentials later.
                self._last_error = str(error)
                pause = next(backoff)
            else:
                self._on_reconnected()
                return

    def _raise_if_refused(self) -> None:
        if self._refusal.done():
            reason, hint = self._refusal.result()
            raise Unauthorized(
                f"the broker at {self.url} rejected the credentials: {reason}", hint=hint
            )

    def _forbidden(self, verb: str, subject: str) -> Forbidden:
        return Forbidden(f"the broker at {self.url} denied permission to {verb} to {subject}")

    def _unreachable(self, reason: str) -> ControlPlaneUnreachable:
        if self._last_error not in reason:
            reason += f" ({self._last_error})"
        return ControlPlaneUnreachable(
            f"the broker at {self.url} cannot be reached: {reason}",
            hint="check that the broker is running and that the address is correct",
        )


async def _close_client(client: Client) -> None:
    with suppress(Exception):  # nats-py fails an assertion if the client has never connected.
        await asyncio.wait_for(client.close(), timeout=2.0)


def _header_bytes(headers: dict[str, str] | None) -> int:
    if not headers:
        return 0
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return len(f"NATS/1.0\r\n{lines}\r\n".encode())


def choose_server(servers: list[Server], _info: dict[str, Any]) -> tuple[Server | None, float]:
    """Return the server with the fewest failed attempts, and the seconds before the next one."""
    server = min(servers, key=lambda candidate: candidate.reconnects)
    slowdown = min(1 + server.reconnects / 20, 5)
    # The jitter keeps the clients from reconnecting simultaneously.
    return server, jitter.uniform(0.2, 1.0) * slowdown * _RECONNECT_WAIT


def connection_id(server: str, number: int) -> int:
    """Combine a server ID and its connection number into an ID that is unique in the cluster."""
    if number == 0:  # The client has not connected yet.
        return 0
    # 32 bits for the server and 31 for the number fit into a signed 64-bit integer.
    return (zlib.crc32(server.encode()) << 31) | (number & 0x7FFFFFFF)


def redact_url(url: str) -> str:
    """Remove the user and password from a URL, or from a comma-separated list of URLs."""
    return ",".join(re.sub(r"^(\w+://)?.*@", r"\1", part.strip()) for part in url.split(","))


def random_token() -> str:
    """Return a name that no other client can guess, to forge a reply or delete a consumer."""
    return secrets.token_hex(11)


def status_of(message: Msg) -> str | None:
    """Return the code of a status message from the broker."""
    return (message.headers or {}).get("Status")


def is_worth_logging(count: int) -> bool:
    """Return whether to log a problem that has now occurred `count` times."""
    return count % 1000 == 1
