"""A NATS connection that reconnects indefinitely and reports failures promptly.

Open it with `Connection.open`, then use `request`, `publish` and `subscribe`. It adds the following
to nats-py:

* A pending request fails immediately when the connection breaks or the broker denies its subject.
  nats-py waits for the timeout in both cases.
* `subscribe` raises if the broker denies the subject. nats-py only calls an error callback.
* The first connection attempt has a timeout and reports why it failed. It does not retry rejected
  credentials.
* After some errors nats-py closes its client permanently. This module creates a new client and
  subscribes again.
* Messages that a slow subscriber dropped are counted by subject, and the subscriber is notified.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
import secrets
import time
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Literal

import nats.errors
from nats.aio.client import Client, Server
from nats.aio.msg import Msg
from nats.aio.subscription import Subscription

from reknit._utils import log
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, Unauthorized

from ._compat import server_info
from .inbox import Inbox
from .key_login import KeyLogin, Refusal, refusal
from .reconnect_supervisor import ReconnectSupervisor
from .subscriber import Subscriber

# Seconds between the first connection attempts, before random jitter is applied.
RECONNECT_WAIT = 0.1
# The wait grows by `RECONNECT_WAIT` over this many failed attempts, up to `_MAX_WAIT_FACTOR` times.
_ATTEMPTS_PER_WAIT_STEP = 20
_MAX_WAIT_FACTOR = 5.0
# Seconds for one connection attempt.
CONNECT_TIMEOUT = 2
# Seconds between pings, and the number of unanswered pings that the client tolerates.
PING_INTERVAL = 2
PINGS_OUTSTANDING = 2
_PERMISSION_VIOLATION = re.compile(r'permissions violation for (publish|subscription) to "([^"]+)"')

# Seconds between two checks of the connection's state in `wait_connected`.
_RECHECK_INTERVAL = 0.25
# Seconds to wait for a callback that nats-py is about to run.
_CALLBACK_WAIT = 0.005
# Seconds within which a replacement client must connect.
_NEW_CLIENT_TIMEOUT = 30.0
# The pause between two replacement clients doubles up to this many seconds.
_MAX_NEW_CLIENT_PAUSE = 5.0
# Seconds for the broker to accept or deny a subscription.
_SUBSCRIBE_TIMEOUT = 2.0
# Seconds for nats-py to abandon a connection attempt, and to close a client.
_CANCEL_TIMEOUT = 1.0
_CLOSE_TIMEOUT = 2.0
# Seconds for confirming a connection, even if its deadline has passed.
_MIN_CONFIRM_TIMEOUT = 0.1

_log = log.get("bus")


class RequestError(ControlPlaneUnreachable):
    """Raised when a NATS request receives no reply.

    The broker may have received the request, unless `cause` is `"no_responders"`.
    """

    def __init__(
        self, message: str, cause: Literal["disconnected", "timeout", "no_responders"]
    ) -> None:
        super().__init__(message)
        self.cause = cause


class Forbidden(Unauthorized):
    """Raised when the broker accepts the credentials but denies access to a subject."""


class Connection:
    """A NATS connection that reconnects automatically.

    Use it only on the event loop that opened it.

    `_usable` is set while the connection is usable. After a disconnect, nats-py normally reconnects
    by itself. If it closes its client or stops trying, `ReconnectSupervisor` runs
    `_recreate_client`. Both paths end by setting `_usable` and calling `on_reconnect`. If the
    broker rejects the credentials, `_login_refusal` holds the reason for `wait_connected` to raise.
    `close` is final.
    """

    def __init__(
        self, url: str, user: str, password: str, name: str, login: KeyLogin | None = None
    ) -> None:
        self.url = redact_url(url)
        self.name = name
        # Messages dropped by slow subscribers, by subject.
        self.dropped: Counter[str] = Counter()
        # Called when the connection is lost.
        self.on_lost: list[Callable[[], None]] = []
        # Called after reconnecting and resubscribing.
        self.on_reconnect: list[Callable[[], None]] = []
        self._urls = [part.strip() for part in url.split(",")]
        self._user = user
        self._password = password
        # Replaces the user and password on a secured broker.
        self.login = login
        self._new_client = login.client if login else Client
        self._client = self._new_client()
        self._inbox = Inbox(self.new_inbox())
        self._subscribers: set[Subscriber] = set()
        # Lowercase subjects that the broker has denied, until `subscribe` reports them.
        self._denied_subscriptions: set[str] = set()
        self._usable = asyncio.Event()
        self._closing = False
        self._last_error = ""
        self._login_refusal: asyncio.Future[Refusal] = asyncio.get_running_loop().create_future()
        self._supervisor = ReconnectSupervisor(self._usable, self._recreate_client)

    # Connecting and closing

    @classmethod
    async def open(
        cls,
        url: str,
        user: str,
        password: str,
        *,
        name: str,
        timeout: float,
        login: KeyLogin | None = None,
    ) -> Connection:
        """Connect to the broker within `timeout` seconds.

        Rejected credentials raise `Unauthorized` immediately.
        """
        connection = cls(url, user, password, name, login)
        connection._add_inbox_subscriber()
        try:
            await connection._connect(timeout)
        except BaseException:
            await connection.close()
            raise
        return connection

    def _add_inbox_subscriber(self) -> None:
        inbox = self._inbox
        self._subscribers.add(
            Subscriber(inbox.subject, inbox.on_reply, self._subscribers.discard, bounded=False)
        )

    async def _connect(self, timeout: float) -> None:
        """Connect the current client, activate all subscriptions on it, and set `_usable`."""
        client = self._client
        deadline = time.monotonic() + timeout
        self._login_refusal = asyncio.get_running_loop().create_future()
        connecting = asyncio.create_task(self._connect_client(client))
        outcomes: set[asyncio.Future[Any]] = {connecting, self._login_refusal}
        try:
            await asyncio.wait(outcomes, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            if self._login_refusal.done():
                reason, hint = self._login_refusal.result()
                raise Unauthorized(
                    f"the broker at {self.url} rejected the credentials: {reason}", hint=hint
                )
            if not connecting.done():
                raise self._unreachable(f"no response within {timeout:g} s")
            connecting.result()
        except (OSError, nats.errors.Error, ValueError) as error:
            raise self._unreachable(str(error)) from error
        finally:
            connecting.cancel()
            await asyncio.wait({connecting}, timeout=_CANCEL_TIMEOUT)

        # `_on_reconnected` may set `_usable` during the confirmation. That is safe, because nats-py
        # has then restored these subscriptions and completed a round trip.
        try:
            for subscriber in list(self._subscribers):
                await subscriber.activate(client)
            await self._confirm_connected(deadline)
        except (RequestError, nats.errors.Error) as error:
            raise self._unreachable(str(error)) from error
        self._usable.set()  # Set last, because waiters rely on all subscriptions being active.

    async def _confirm_connected(self, deadline: float) -> None:
        """Wait for a round trip, because nats-py reports an interrupted handshake as a success."""
        while True:
            try:
                await self.round_trip(max(deadline - time.monotonic(), _MIN_CONFIRM_TIMEOUT))
                return
            except RequestError as error:
                if error.cause != "disconnected" or time.monotonic() + RECONNECT_WAIT > deadline:
                    raise
                await asyncio.sleep(RECONNECT_WAIT)  # nats-py reconnects in the meantime.

    async def _connect_client(self, client: Client) -> None:
        def if_current(callback: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
            async def call(*args: Any) -> None:
                if client is self._client:  # Ignore callbacks from a client that has been replaced.
                    await callback(*args)

            return call

        login_options = self.login.options() if self.login else {}
        await client.connect(
            self._urls,
            name=self.name,
            user=self._user or None,
            password=self._password or None,
            error_cb=if_current(self._on_error),
            disconnected_cb=if_current(self._on_disconnected),
            reconnected_cb=if_current(self._on_reconnected),
            closed_cb=if_current(self._on_closed),
            connect_timeout=CONNECT_TIMEOUT,
            reconnect_time_wait=RECONNECT_WAIT,  # type: ignore[arg-type] # seconds; a fraction works
            max_reconnect_attempts=-1,
            ping_interval=PING_INTERVAL,
            max_outstanding_pings=PINGS_OUTSTANDING,
            reconnect_to_server_handler=choose_server,
            # Effectively unlimited, because the publishers limit what they send while disconnected.
            pending_size=1 << 30,
            **login_options,
        )

    async def close(self) -> None:
        """Close the connection and fail all pending requests."""
        self._closing = True
        self._usable.clear()
        self._supervisor.close()
        self._fail_requests("the connection was closed")
        await _close_client(self._client)

    @property
    def connected(self) -> bool:
        """Whether the client is currently connected to the broker."""
        return self._usable.is_set() and self._client.is_connected

    @property
    def client_id(self) -> int:
        """The ID that the broker assigned to this connection. It changes on every reconnect."""
        return connection_id(self.server_id, self._client.client_id or 0)

    @property
    def server_id(self) -> str:
        """The ID of the connected broker, which changes whenever the broker restarts."""
        return str(self._server_info.get("server_id", ""))

    @property
    def clustered(self) -> bool:
        """Whether the connected broker is part of a cluster."""
        return bool(self._server_info.get("cluster"))

    @property
    def version(self) -> tuple[int, ...]:
        """The connected broker's version as a tuple of up to three integers."""
        parts = re.findall(r"\d+", str(self._server_info.get("version", "")))
        return tuple(int(part) for part in parts[:3])

    @property
    def has_jetstream(self) -> bool:
        """Whether the connected broker has JetStream enabled.

        Other brokers in its cluster may differ.
        """
        return bool(self._server_info.get("jetstream"))

    @property
    def _server_info(self) -> dict[str, Any]:
        return server_info(self._client)

    async def wait_connected(self, deadline: float) -> None:
        """Wait until the client is connected.

        Raise if the monotonic `deadline` passes or the login is rejected.
        """
        while not self.connected:
            if self._closing:
                raise self._unreachable("the connection was closed")
            if self._login_refusal.done():
                reason = self._login_refusal.result().reason
                raise Unauthorized(f"the broker at {self.url} rejected the credentials: {reason}")
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                raise self._unreachable("the connection is down")
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._usable.wait(), min(remaining, _RECHECK_INTERVAL))
            if self._usable.is_set() and not self._client.is_connected:
                # nats-py has seen the disconnect, and its callback is about to run.
                await asyncio.sleep(_CALLBACK_WAIT)

    # Messaging

    def new_inbox(self) -> str:
        """Return a new, unique NATS subject on which to receive replies."""
        prefix = self.login.inbox if self.login else "_INBOX"
        return f"{prefix}.{secrets.token_hex(11)}"

    async def request(
        self,
        subject: str,
        payload: bytes = b"",
        *,
        headers: dict[str, str] | None = None,
        timeout: float = 2.0,
    ) -> Msg:
        """Send a NATS request and return the first reply.

        Raises:
            RequestError: If no reply arrives.
            Forbidden: If the broker denies permission to publish to the subject.
        """
        try:
            with self._inbox.pending_request(subject) as (reply, future):
                if not self.connected:
                    raise RequestError(f"the connection to {self.url} is down", "disconnected")
                await self.publish(subject, payload, reply=reply, headers=headers)
                async with asyncio.timeout(timeout):
                    response = await future
        except TimeoutError:
            raise RequestError(f"no reply on {subject} within {timeout:g} s", "timeout") from None
        if response.headers and response.headers.get("Status") == "503":
            raise RequestError(f"no responders on {subject}", "no_responders")
        return response

    async def publish(
        self,
        subject: str,
        payload: bytes = b"",
        *,
        reply: str = "",
        headers: dict[str, str] | None = None,
    ) -> None:
        """Publish a message without waiting for an acknowledgment."""
        # Copy the headers, because nats-py may modify them.
        headers = dict(headers) if headers else None
        try:
            await self._client.publish(subject, payload, reply=reply, headers=headers)
        except nats.errors.MaxPayloadError as error:
            limit = self._client.max_payload
            raise ReknitError(
                f"a message of {len(payload)} bytes on {subject} exceeds the broker's limit of "
                f"{limit} bytes"
            ) from error
        except nats.errors.Error as error:
            raise RequestError(
                f"the connection to {self.url} is down: {error}", "disconnected"
            ) from error

    async def subscribe(
        self,
        subject: str,
        callback: Callable[[Msg], None],
        *,
        queue: str = "",
        bounded: bool = True,
    ) -> Subscriber:
        """Call `callback` for each message on a subject, in order.

        The subscription survives reconnects. See `Subscriber` for `queue` and `bounded`.

        Raises:
            Forbidden: If the broker is connected and denies permission to subscribe.
        """
        subscriber = Subscriber(
            subject, callback, self._subscribers.discard, queue=queue, bounded=bounded
        )
        self._subscribers.add(subscriber)
        try:
            await subscriber.activate(self._client)
            if self.connected:
                # Afterward, the broker has accepted or denied the subscription.
                await self.round_trip(_SUBSCRIBE_TIMEOUT)
        except (RequestError, nats.errors.Error):
            pass  # The connection broke. nats-py or `_recreate_client` will resubscribe.
        except asyncio.CancelledError:
            await subscriber.stop()
            raise
        if subject.lower() in self._denied_subscriptions:
            self._denied_subscriptions.remove(subject.lower())
            await subscriber.stop()
            raise Forbidden(f"the broker at {self.url} denied permission to subscribe to {subject}")
        return subscriber

    async def round_trip(self, timeout: float) -> None:
        """Wait until the broker has processed all messages sent so far."""
        try:
            # The client sends a message to its own inbox, so there is no request subject.
            with self._inbox.pending_request("") as (reply, future):
                await self.publish(reply)
                async with asyncio.timeout(timeout):
                    await future
        except TimeoutError:
            raise RequestError(
                f"no reply from {self.url} within {timeout:g} s", "timeout"
            ) from None

    def _fail_requests(self, reason: str) -> None:
        self._inbox.fail(lambda: RequestError(f"{self.url}: {reason}", "disconnected"))

    # nats-py callbacks

    async def _on_error(self, error: Exception) -> None:
        """Route an error that nats-py reports asynchronously to the operation that it concerns."""
        self._supervisor.record_attempt()
        text = str(error)
        denied = _PERMISSION_VIOLATION.search(text.lower())
        if isinstance(error, nats.errors.SlowConsumerError):
            self._count_drop(error.sub)
        elif denied:
            self._deny(operation=denied[1], subject=denied[2])
        elif rejection := refusal(error, with_key=self.login is not None):
            if not self._login_refusal.done():
                self._login_refusal.set_result(rejection)
        elif text:
            self._last_error = f"{type(error).__name__}: {error}"
        else:
            self._last_error = type(error).__name__

    def _deny(self, operation: str, subject: str) -> None:
        _log.error("the broker denied permission", what=operation, subject=subject)
        if operation == "subscription":
            self._denied_subscriptions.add(subject)
        else:
            error = f"the broker at {self.url} denied permission to publish to {subject}"
            self._inbox.fail(lambda: Forbidden(error), request_subject=subject)

    def _count_drop(self, subscription: Subscription) -> None:
        self.dropped[subscription.subject] += 1
        for subscriber in self._subscribers:
            if subscriber.is_served_by(subscription):
                if self.dropped[subscription.subject] == 1:
                    _log.warning(
                        "dropped messages because the subscriber is too slow",
                        subject=subscriber.subject,
                    )
                if subscriber.on_drop:
                    subscriber.on_drop()

    async def _on_disconnected(self) -> None:
        self._supervisor.record_attempt()
        was_up = self._usable.is_set()
        self._usable.clear()
        self._fail_requests("the connection was lost")
        if was_up and not self._closing:
            self._supervisor.watch()
            for call in self.on_lost:
                call()

    async def _on_reconnected(self) -> None:
        if self._closing:
            return
        self._login_refusal = asyncio.get_running_loop().create_future()
        self._usable.set()
        for call in self.on_reconnect:
            call()

    async def _on_closed(self) -> None:
        if not self._closing:
            self._supervisor.start_recreation("the client library closed the connection")

    async def _recreate_client(self, reason: str) -> None:
        """Try new nats-py clients with backoff, until one connects or `close` is called."""
        _log.warning(
            "reconnecting with a new NATS client",
            url=self.url,
            reason=reason,
            error=self._last_error,
        )
        self._supervisor.record_attempt()
        await self._replace_client()

        pause = RECONNECT_WAIT
        while not self._closing:
            try:
                await self._connect(_NEW_CLIENT_TIMEOUT)
            except ControlPlaneUnreachable as error:
                # This includes the subclass `Unauthorized`, because the broker may accept the
                # credentials later. `wait_connected` reports each rejection to its callers.
                self._usable.clear()
                self._last_error = str(error)
                await self._replace_client()
                await asyncio.sleep(pause * random.uniform(0.5, 1.5))
                pause = min(2 * pause, _MAX_NEW_CLIENT_PAUSE)
                continue
            for call in self.on_reconnect:
                call()
            return

    async def _replace_client(self) -> None:
        old_client = self._client
        self._client = self._new_client()
        await _close_client(old_client)

    def _unreachable(self, reason: str) -> ControlPlaneUnreachable:
        if self._last_error and self._last_error not in reason:
            reason += f" ({self._last_error})"
        return ControlPlaneUnreachable(
            f"the broker at {self.url} cannot be reached: {reason}",
            hint="check that the broker is running and that the address is correct",
        )


async def _close_client(client: Client) -> None:
    try:
        await asyncio.wait_for(client.close(), _CLOSE_TIMEOUT)
    except Exception as error:  # noqa: BLE001 - nats-py fails an assertion if the client never connected
        _log.debug("failed to close the NATS client", exc_info=error)


def redact_url(url: str) -> str:
    """Return a URL, or a comma-separated list of URLs, with the user and password removed."""
    return ",".join(_without_credentials(part.strip()) for part in url.split(","))


def _without_credentials(url: str) -> str:
    return re.sub(r"^(\w+://)?.*@", r"\1", url)  # The scheme is optional.


def connection_id(server: str, number: int) -> int:
    """Combine a server ID and its connection number into an ID that is unique in the cluster."""
    if number == 0:  # The client has not connected yet.
        return 0
    # 32 bits for the server and 31 for the number fit into a signed 64-bit integer.
    return (zlib.crc32(server.encode()) << 31) | (number & 0x7FFFFFFF)


def choose_server(servers: list[Server], _info: dict[str, Any]) -> tuple[Server | None, float]:
    """Return the NATS server to reconnect to, and the delay in seconds before the attempt.

    The server with the fewest failed attempts is selected. The delay is randomized, so that clients
    do not all reconnect simultaneously.
    """
    server = min(servers, key=lambda candidate: candidate.reconnects)
    wait = RECONNECT_WAIT * min(1.0 + server.reconnects / _ATTEMPTS_PER_WAIT_STEP, _MAX_WAIT_FACTOR)
    return server, random.uniform(0.2, 1.0) * wait
