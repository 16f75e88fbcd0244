"""A NATS connection that reconnects indefinitely and reports failures promptly.

Open it with `Connection.open`, then use `request`, `publish` and `subscribe`. It adds the following to nats-py:

* A pending request fails immediately when the connection breaks or the broker denies its subject. nats-py waits for
  the timeout in both cases.
* `subscribe` raises if the broker denies the subject. nats-py only calls an error callback.
* The first connection attempt has a timeout and reports why it failed. Rejected credentials are not retried.
* After some errors nats-py closes its client permanently. This module creates a new client and subscribes again.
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
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Literal
from urllib.parse import urlsplit

import nats.errors
from nats.aio.client import Client, Server
from nats.aio.msg import Msg
from nats.aio.subscription import Subscription

from reknit.runtime import log
from reknit.runtime.background_tasks import Tasks
from reknit.runtime.errors import ControlPlaneUnreachable, ReknitError, Unauthorized

from ._compat import server_info
from .key_login import HINT, KeyLogin, refusal

RECONNECT_WAIT = 0.1  # Approximate seconds between two connection attempts.
PENDING_MESSAGES = 64 * 1024
PENDING_BYTES = 64 * 1024 * 1024  # A bounded subscription drops messages beyond these two limits.
CONNECT_TIMEOUT = 2
PING_INTERVAL = 2
PINGS_OUTSTANDING = 2
_SILENT_LIMIT = 15.0  # seconds without any attempt to reconnect: the library's task has died
_DENIED = re.compile(r'permissions violation for (publish|subscription) to "([^"]+)"')

_log = log.get("bus")


class RequestError(ControlPlaneUnreachable):
    """A request failed: the connection broke (`lost`), it timed out (`late`), or it had no responder (`nobody`)."""

    def __init__(self, message: str, why: Literal["lost", "late", "nobody"]) -> None:
        super().__init__(message)
        self.why = why


class Forbidden(Unauthorized):
    """The broker lets us in, but forbids this one subject."""


class Connection:
    """One connection. Not thread-safe: everything on the loop that opened it."""

    def __init__(self, url: str, user: str, password: str, name: str, login: KeyLogin | None = None) -> None:
        self.url = shown(url)
        self.name = name
        self.dropped: Counter[str] = Counter()  # messages that a listener was too slow for, by its subject
        self.on_lost: list[Callable[[], None]] = []  # called whenever the connection breaks
        self.on_back: list[Callable[[], None]] = []  # called whenever it is back and all listeners are listening again
        self._urls = [part.strip() for part in url.split(",")]
        self._user = user
        self._password = password
        self.login = login  # in place of user and password
        self._new_client = login.client if login else Client
        self._client = self._new_client()
        self._inbox = Inbox(self.new_inbox())
        self._listeners: set[Listener] = set()
        self._denied: dict[str, str] = {}
        self._up = asyncio.Event()
        self._closing = False
        self._last_error = ""
        self._last_attempt = 0.0
        self._refused: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._tasks = Tasks()
        self._watching: asyncio.Task[None] | None = None

    # ------------------------------------------------------------------------------------------------- life

    @classmethod
    async def open(
        cls, url: str, user: str, password: str, *, name: str, timeout: float, login: KeyLogin | None = None
    ) -> Connection:
        """Connect within `timeout` seconds; where the broker refuses the credentials that is said at once."""
        connection = cls(url, user, password, name, login)
        inbox = connection._inbox
        connection._listeners.add(Listener(inbox.subject, inbox.take, connection._listeners.discard, bounded=False))
        try:
            await connection._connect(timeout)
        except BaseException:
            await connection.close()
            raise
        return connection

    async def _connect(self, timeout: float) -> None:
        client = self._client
        deadline = time.monotonic() + timeout
        self._refused = asyncio.get_running_loop().create_future()
        connecting = asyncio.create_task(self._dial(client))
        either: set[asyncio.Future[Any]] = {connecting, self._refused}
        try:
            await asyncio.wait(either, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            if self._refused.done():
                raise Unauthorized(
                    f"the broker at {self.url} refused the credentials: {self._refused.result()}",
                    hint=HINT
                    if "key" in self._refused.result()
                    else "check user and password, or the endpoint file of the job",
                )
            if not connecting.done():
                raise self._unreachable(f"no answer within {timeout:g} s")
            connecting.result()
        except (OSError, nats.errors.Error, ValueError) as error:
            raise self._unreachable(str(error)) from error
        finally:
            connecting.cancel()
            await asyncio.wait({connecting}, timeout=1.0)
        try:
            for listener in list(self._listeners):
                await listener.begin(client)
            await self._prove(deadline)
        except RequestError as error:
            raise self._unreachable(str(error)) from error
        self._up.set()  # not before all listen: who waits for it may rely on hearing

    async def _prove(self, deadline: float) -> None:
        """Return when the broker has answered once: the library calls a handshake that was cut off a connection."""
        while True:
            try:
                await self.round_trip(max(deadline - time.monotonic(), 0.1))
                return
            except RequestError as error:
                if error.why != "lost" or time.monotonic() + RECONNECT_WAIT > deadline:
                    raise
                await asyncio.sleep(RECONNECT_WAIT)  # it broke at once: the library connects anew meanwhile

    async def _dial(self, client: Client) -> None:
        def of_this(callback: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
            async def call(*args: Any) -> None:
                if client is self._client:  # else it was given up already
                    await callback(*args)

            return call

        await client.connect(
            self._urls,
            name=self.name,
            user=self._user or None,
            password=self._password or None,
            error_cb=of_this(self._on_error),
            disconnected_cb=of_this(self._on_disconnected),
            reconnected_cb=of_this(self._on_reconnected),
            closed_cb=of_this(self._on_closed),
            connect_timeout=CONNECT_TIMEOUT,
            reconnect_time_wait=RECONNECT_WAIT,  # type: ignore[arg-type] # seconds; a fraction works
            max_reconnect_attempts=-1,
            ping_interval=PING_INTERVAL,
            max_outstanding_pings=PINGS_OUTSTANDING,
            reconnect_to_server_handler=choose,
            # Unbounded here: what is sent while the connection is away is bounded by those who send.
            pending_size=1 << 30,
            **(self.login.options() if self.login else {}),
        )

    async def close(self) -> None:
        """End the connection; questions in flight fail."""
        self._closing = True
        self._up.clear()
        self._tasks.cancel()
        self._fail_questions("the connection was closed")
        await _end(self._client)

    @property
    def connected(self) -> bool:
        """True while the connection stands."""
        return self._up.is_set() and self._client.is_connected

    @property
    def client_id(self) -> int:
        """The broker's number for this connection; another one after each reconnect."""
        return connection_id(self.server_id, self._client.client_id or 0)

    @property
    def server_id(self) -> str:
        """Of the broker we are connected to; another one each time that it starts."""
        return str(self._server.get("server_id", ""))

    @property
    def clustered(self) -> bool:
        """True if the broker we are connected to is one of a cluster."""
        return bool(self._server.get("cluster"))

    @property
    def version(self) -> tuple[int, ...]:
        """Of the broker, as far as it says it in numbers."""
        return tuple(int(part) for part in re.findall(r"\d+", str(self._server.get("version", "")))[:3])

    @property
    def stores(self) -> bool:
        """True if the broker we are connected to has JetStream; else another one of its cluster may."""
        return bool(self._server.get("jetstream"))

    @property
    def _server(self) -> dict[str, Any]:
        return server_info(self._client)

    async def wait_connected(self, deadline: float) -> None:
        """Return once the connection stands; an error if it does not by then, or the broker refuses our credentials."""
        while not self.connected:
            if self._closing:
                raise self._unreachable("the connection was closed")
            if self._refused.done():
                raise Unauthorized(f"the broker at {self.url} refuses the credentials: {self._refused.result()}")
            left = deadline - time.monotonic()
            if left <= 0:
                raise self._unreachable("the connection is down")
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._up.wait(), min(left, 0.25))
            if self._up.is_set() and not self._client.is_connected:
                await asyncio.sleep(0.005)  # the library already knows, its callback comes in a moment

    # ---------------------------------------------------------------------------------------------- messages

    def new_inbox(self) -> str:
        """Return a subject that nobody else uses."""
        return f"{self.login.inbox if self.login else '_INBOX'}.{secrets.token_hex(11)}"

    async def request(
        self, subject: str, payload: bytes = b"", *, headers: dict[str, str] | None = None, timeout: float = 2.0
    ) -> Msg:
        """Send a request and return the first reply.

        Raises:
            RequestError: If no reply arrives.
            Forbidden: If the broker denies the subject.
        """
        try:
            with self._inbox.question(subject) as (reply, future):
                if not self.connected:
                    raise RequestError(f"the connection to {self.url} is down", "lost")
                await self.publish(subject, payload, reply=reply, headers=headers)
                async with asyncio.timeout(timeout):
                    answer = await future
        except TimeoutError:
            raise RequestError(f"no answer on {subject} within {timeout:g} s", "late") from None
        if answer.headers and answer.headers.get("Status") == "503":
            raise RequestError(f"nobody answers on {subject}", "nobody")
        return answer

    async def publish(
        self, subject: str, payload: bytes = b"", *, reply: str = "", headers: dict[str, str] | None = None
    ) -> None:
        """Publish a message without waiting for an acknowledgment."""
        try:
            # A copy: the library may write into the headers.
            await self._client.publish(subject, payload, reply=reply, headers=dict(headers) if headers else None)
        except nats.errors.MaxPayloadError as error:
            limit = self._client.max_payload
            raise ReknitError(f"a message of {len(payload)} bytes on {subject} is larger than {limit}") from error
        except nats.errors.Error as error:
            raise RequestError(f"the connection to {self.url} is down: {error}", "lost") from error

    async def subscribe(
        self, subject: str, callback: Callable[[Msg], None], *, queue: str = "", bounded: bool = True
    ) -> Listener:
        """Call `callback` for each message on a subject, in order. The subscription survives reconnects."""
        listener = Listener(subject, callback, self._listeners.discard, queue=queue, bounded=bounded)
        self._listeners.add(listener)
        try:
            await listener.begin(self._client)
            if self.connected:
                await self.round_trip(2.0)  # afterwards the broker knows of us, or has complained
        except (RequestError, nats.errors.Error):
            pass  # broken meanwhile: the library or `_revive` subscribes again
        except asyncio.CancelledError:
            await listener.stop()
            raise
        if self._denied.pop(f"subscription {subject.lower()}", None):
            await listener.stop()
            raise Forbidden(f"the broker at {self.url} forbids listening to {subject}")
        return listener

    async def round_trip(self, timeout: float) -> None:
        """Return when the broker has handled all that was sent before."""
        try:
            with self._inbox.question("") as (reply, future):
                await self.publish(reply)
                async with asyncio.timeout(timeout):
                    await future
        except TimeoutError:
            raise RequestError(f"no answer from {self.url} within {timeout:g} s", "late") from None

    def _fail_questions(self, why: str) -> None:
        self._inbox.fail(lambda: RequestError(f"{self.url}: {why}", "lost"))

    # --------------------------------------------------------------------------------- the library's callbacks

    async def _on_error(self, error: Exception) -> None:
        self._last_attempt = time.monotonic()
        text = str(error)
        denied = _DENIED.search(text.lower())
        if isinstance(error, nats.errors.SlowConsumerError):
            self._count_drop(error.sub)
        elif denied:
            self._deny(denied[1], denied[2], text)
        elif why := refusal(error, with_key=self.login is not None):
            if not self._refused.done():
                self._refused.set_result(why)
        else:
            self._last_error = f"{type(error).__name__}: {error}" if text else type(error).__name__

    def _deny(self, what: str, subject: str, text: str) -> None:
        _log.error("the broker forbids it", what=what, subject=subject)
        if what == "subscription":
            self._denied[f"subscription {subject}"] = text
        else:
            error = f"the broker at {self.url} forbids publishing to {subject}"
            self._inbox.fail(lambda: Forbidden(error), about=subject)

    def _count_drop(self, subscription: Subscription) -> None:
        self.dropped[subscription.subject] += 1
        for listener in self._listeners:
            if listener.is_served_by(subscription):
                if self.dropped[subscription.subject] == 1:
                    _log.warning("too slow: messages dropped", subject=listener.subject)
                if listener.on_drop:
                    listener.on_drop()

    async def _on_disconnected(self) -> None:
        self._last_attempt = time.monotonic()
        was_up = self._up.is_set()
        self._up.clear()
        self._fail_questions("the connection broke")
        if was_up and not self._closing:
            if self._watching is None or self._watching.done():
                self._watching = self._tasks.start(self._watch())
            for call in self.on_lost:
                call()

    async def _on_reconnected(self) -> None:
        if self._closing:
            return
        self._refused = asyncio.get_running_loop().create_future()
        self._up.set()
        for call in self.on_back:
            call()

    async def _on_closed(self) -> None:
        if not self._closing:
            self._tasks.start(self._revive("the client library closed the connection"))

    async def _watch(self) -> None:
        """While the connection is away: see that somebody works at it."""
        while not self._up.is_set() and not self._closing:
            await asyncio.sleep(1.0)
            if not self._up.is_set() and time.monotonic() - self._last_attempt > _SILENT_LIMIT:
                await self._revive("the client library stopped reconnecting")
                return

    async def _revive(self, why: str) -> None:
        _log.warning("connecting anew", url=self.url, reason=why, error=self._last_error)
        self._last_attempt = time.monotonic()
        old, self._client = self._client, self._new_client()
        await _end(old)
        pause = RECONNECT_WAIT
        while not self._closing:
            try:
                await self._connect(30.0)
            except ControlPlaneUnreachable as error:
                self._up.clear()
                self._last_error = str(error)
                old, self._client = self._client, self._new_client()
                await _end(old)
                await asyncio.sleep(pause * random.uniform(0.5, 1.5))
                pause = min(2 * pause, 5.0)
                continue
            for call in self.on_back:
                call()
            return

    def _unreachable(self, what: str) -> ControlPlaneUnreachable:
        last = f" ({self._last_error})" if self._last_error and self._last_error not in what else ""
        return ControlPlaneUnreachable(
            f"the broker at {self.url} cannot be reached: {what}{last}", hint="is it running, and is the address right?"
        )


async def _end(client: Client) -> None:
    try:
        await asyncio.wait_for(client.close(), 2.0)
    except Exception as error:  # noqa: BLE001 - closing a client that never connected trips over its own assertions
        _log.debug("closing a connection", exc_info=error)


class Listener:
    """Calls back for every message on one subject, one after another. Made by `Connection.subscribe`.

    If the callback raises, that is logged and the next message comes. Of all listeners with the same `queue` one gets
    each message. A `bounded` one drops what comes when too much waits already.
    """

    def __init__(
        self,
        subject: str,
        callback: Callable[[Msg], None],
        forget: Callable[[Listener], None],
        *,
        queue: str = "",
        bounded: bool = True,
    ) -> None:
        self.subject = subject
        self.on_drop: Callable[[], None] | None = None
        self._callback = callback
        self._forget = forget
        self._queue = queue
        self._bounded = bounded
        self._subscription: Subscription | None = None

    async def begin(self, client: Client) -> None:
        """Subscribe with a client; called by the connection, once for each client that it makes."""
        self._subscription = await client.subscribe(
            self.subject,
            queue=self._queue,
            cb=self._heard,
            pending_msgs_limit=PENDING_MESSAGES if self._bounded else 0,
            pending_bytes_limit=PENDING_BYTES if self._bounded else 0,
        )

    def is_served_by(self, subscription: Subscription) -> bool:
        """True if this subscription of the client library is ours."""
        return self._subscription is subscription

    @property
    def pending(self) -> int:
        """Messages that have come and wait to be called back for."""
        return self._subscription.pending_msgs if self._subscription is not None else 0

    async def stop(self) -> None:
        """Stop listening; nothing is called back afterwards."""
        self._forget(self)
        subscription, self._subscription = self._subscription, None
        if subscription is not None:
            with contextlib.suppress(nats.errors.Error):  # it ended with its connection
                await subscription.unsubscribe()

    async def _heard(self, message: Msg) -> None:
        if self._subscription is None:
            return
        try:
            self._callback(message)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - its own fault must not make it deaf
            # A callback that is no coroutine cannot be cancelled: the error is its own, and would end the subscription.
            _log.error("listener failed", subject=message.subject, exc_info=error)


class Inbox:
    """Ties answers to questions."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self.subject = f"{self._prefix}.*"  # of all answers; whoever owns this hands each message there to `take`
        self._open: dict[str, tuple[str, asyncio.Future[Msg]]] = {}

    @contextlib.contextmanager
    def question(self, about: str) -> Iterator[tuple[str, asyncio.Future[Msg]]]:
        """Open a question about a subject: gives where its answer must go, and the future of it."""
        token = secrets.token_hex(8)  # who was asked once cannot answer what others are asked
        future: asyncio.Future[Msg] = asyncio.get_running_loop().create_future()
        self._open[token] = (about.lower(), future)
        try:
            yield f"{self._prefix}.{token}", future
        finally:
            del self._open[token]
            if future.done() and not future.cancelled():
                future.exception()  # seen, even when the question was given up meanwhile

    def take(self, message: Msg) -> None:
        """Give an answer to its question, if that is still open."""
        question = self._open.get(message.subject.rpartition(".")[2])
        if question is not None and not question[1].done():
            question[1].set_result(message)

    def fail(self, make: Callable[[], Exception], about: str | None = None) -> None:
        """Fail all open questions, or those about one subject (in lower case)."""
        for subject, future in self._open.values():
            if not future.done() and about in (None, subject):
                future.set_exception(make())


def shown(url: str) -> str:
    """Return a URL (or a comma-separated list of them) without user and password."""
    parts = []
    for part in url.split(","):
        found = urlsplit(part.strip())
        parts.append(
            part.strip().replace(f"{found.netloc.rpartition('@')[0]}@", "") if "@" in found.netloc else part.strip()
        )
    return ",".join(parts)


def connection_id(server: str, number: int) -> int:
    """A connection's number that is unique among the servers of a cluster, each of which counts from 1."""
    return zlib.crc32(server.encode()) << 31 | number & 0x7FFFFFFF if number else 0


def choose(servers: list[Server], _info: dict[str, Any]) -> tuple[Server | None, float]:
    """Least tried first, after a pause with jitter: a thousand clients must not come back in the same millisecond."""
    server = min(servers, key=lambda s: s.reconnects)
    wait = RECONNECT_WAIT * min(1.0 + server.reconnects / 20, 5.0)
    return server, random.uniform(0.2, 1.0) * wait
