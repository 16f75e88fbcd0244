"""Reads a JetStream stream in order to its end, through a temporary consumer.

A *consumer* is JetStream's server-side cursor. `replay` creates one, reads as many messages as were
pending at its creation, and deletes it. The client normally pulls the messages in batches. In a
cluster, or with credentials for only one job, the broker pushes them instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import fnmatch
import functools
import json
import re
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from typing import Any, Literal

from nats.aio.msg import Msg

from .connection import Connection, RequestError
from .jetstream import API, StoredMessage, call, parse_ack_number, parse_ack_position, stream_info

_REPLY_TIMEOUT = 5.0
_STALL_TIMEOUT = 5.0
# Seconds after which the broker deletes an unused consumer, in case this client fails to do so.
_CONSUMER_EXPIRY = 30.0
# Attempts to place a consumer on the stream's leader. With three replicas, all of them miss the
# leader once in 200,000 reads, and the caller then retries.
_PLACEMENT_ATTEMPTS = 30
# Seconds without a reply before the next attempt to create a consumer starts.
_PLACEMENT_DELAY = 0.2
_PLACEMENT_BACKOFF = 1.2
_BATCH_MESSAGES = 500
# Above the largest message size, and below the broker's slow consumer limit.
_BATCH_BYTES = 16 * 1024 * 1024


async def replay(
    connection: Connection,
    stream: str,
    filters: Sequence[str],
    from_seq: int,
    sink: Callable[[StoredMessage], None],
    *,
    headers_only: bool = False,
    only: Literal["first", "last"] | None = None,  # Limits the read to that message.
) -> None:
    """Call `sink` with each matching message of a JetStream stream, in order from `from_seq`.

    An exception from `sink` aborts the read, and propagates to the caller.

    Raises:
        RequestError: If the connection breaks or the broker stalls. The messages delivered until
            then have no gaps.
        JetStreamError: If the broker rejects the read, either temporarily or permanently.
    """
    # A merged filter could select a message that matches none of the original filters.
    assert only is None or len(filters) == 1, "`only` requires a single filter"
    config: dict[str, Any] = {
        "ack_policy": "none",
        "mem_storage": True,
        "num_replicas": 1,
        "headers_only": headers_only,
        "inactive_threshold": int(_CONSUMER_EXPIRY * 1e9),
    }
    if only == "last":
        config["deliver_policy"] = "last"
    else:
        config["deliver_policy"] = "by_start_sequence"
        config["opt_start_seq"] = max(from_seq, 1)
    if is_restricted(connection):
        config["filter_subject"], sink = _merge_filters(filters, sink)
    else:
        config["filter_subjects"] = list(filters)

    # In a cluster, a pull request could be sent before the new consumer's subscription has reached
    # our broker.
    push = is_restricted(connection) or connection.clustered

    async def create(name: str) -> dict[str, Any]:
        consumer_config = {**config, "name": name}
        if push:
            consumer_config["deliver_subject"] = connection.new_inbox()
            consumer_config["flow_control"] = True
            consumer_config["idle_heartbeat"] = int(_STALL_TIMEOUT * 1e9)

        operation = f"CONSUMER.CREATE.{stream}.{name}"
        if "filter_subject" in config:
            operation += f".{config['filter_subject']}"
        body = {"stream_name": stream, "action": "create", "config": consumer_config}
        return await call(connection, operation, body, timeout=_REPLY_TIMEOUT)

    if connection.clustered:
        consumer = await _create_on_leader(connection, stream, create)
    else:
        consumer = await create(_new_name())

    try:
        count = int(consumer["num_pending"])
        if count == 0:
            return
        if only is not None:
            count = 1
        if push:
            await _receive_pushed(connection, consumer["config"]["deliver_subject"], count, sink)
        else:
            await _pull(connection, f"{stream}.{consumer['name']}", count, sink)
    finally:
        await _delete(connection, stream, consumer["name"])


async def _create_on_leader(
    connection: Connection,
    stream: str,
    create: Callable[[str], Coroutine[Any, Any, dict[str, Any]]],
) -> dict[str, Any]:
    """Create a consumer on the broker that leads the stream, and return the consumer's info.

    A follower may lack events that were already acknowledged. The cluster places each consumer on a
    random replica, so consumers are created and discarded until one is on the leader. Attempts
    overlap, because the cluster keeps choosing a failed broker for some minutes.

    Raises:
        RequestError: If the leader has changed meanwhile. A former leader that is restarting can
            report an empty log.
    """
    leader, since = await _leadership(connection, stream)
    attempts: dict[asyncio.Task[dict[str, Any]], str] = {}
    delay = _PLACEMENT_DELAY
    try:
        for _ in range(_PLACEMENT_ATTEMPTS):
            name = _new_name()
            attempts[asyncio.create_task(create(name))] = name
            done, _ = await asyncio.wait(
                attempts, timeout=delay, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                delay *= _PLACEMENT_BACKOFF
            for attempt in done:
                consumer = attempt.result()  # After an error, the caller retries the whole read.
                if consumer["cluster"].get("leader") == leader:
                    if await _leadership(connection, stream) != (leader, since):
                        raise RequestError("the event log's leader changed", "disconnected")
                    del attempts[attempt]
                    return consumer
                del attempts[attempt]
                await _delete(connection, stream, consumer["name"])
        raise RequestError(
            f"the cluster placed no consumer on {leader}, the leader of the event log", "timeout"
        )
    finally:
        for attempt in attempts:
            attempt.cancel()
        await asyncio.gather(*attempts, return_exceptions=True)
        for name in attempts.values():
            await _delete(connection, stream, name)


async def _leadership(connection: Connection, stream: str) -> tuple[str, str | None]:
    """Return the broker that leads a stream, and the time of its election if that is known."""
    cluster = (await stream_info(connection, stream, timeout=_REPLY_TIMEOUT))["cluster"]
    return cluster["leader"], cluster.get("leader_since")


def _new_name() -> str:
    """Return a random consumer name, because a client that guesses it can delete the consumer."""
    return secrets.token_hex(11)


async def _delete(connection: Connection, stream: str, consumer: str) -> None:
    """Delete a JetStream consumer without waiting for the reply.

    If the request is lost, the consumer expires.
    """
    if connection.connected:
        with contextlib.suppress(RequestError):
            await connection.publish(
                f"{API}.CONSUMER.DELETE.{stream}.{consumer}", reply=connection.new_inbox()
            )


class PendingReads:
    """Tracks reads of the event log, so that a leader election can abort them.

    A read from a failed leader would otherwise wait for its timeout. Each read runs in an
    `asyncio.timeout` without a deadline, which `interrupt` causes to expire.
    """

    def __init__(self) -> None:
        self._timeouts: set[asyncio.Timeout] = set()

    @contextlib.asynccontextmanager
    async def track(self) -> AsyncIterator[None]:
        """Track a read, and raise `RequestError` in it if `interrupt` is called."""
        limit = asyncio.timeout(None)
        try:
            async with limit:
                self._timeouts.add(limit)
                yield
        except TimeoutError:
            raise RequestError("the event log's leader changed", "disconnected") from None
        finally:
            self._timeouts.discard(limit)

    def interrupt(self) -> None:
        """Abort all pending reads of the event log, so that their callers retry them."""
        while self._timeouts:
            self._timeouts.pop().reschedule(0)


def is_restricted(connection: Connection) -> bool:
    """Return whether the connection's credentials limit it to the events of one job."""
    return connection.login is not None and connection.login.role != "service"


def _merge_filters(
    filters: Sequence[str], sink: Callable[[StoredMessage], None]
) -> tuple[str, Callable[[StoredMessage], None]]:
    """Combine a job's subject filters into a broader one, and return it with a wrapped `sink`.

    The wrapped `sink` drops messages that match none of the original filters. This is needed
    because the broker can check permissions only for consumers with a single filter.
    """
    if len(filters) == 1:
        return filters[0], sink

    root, job, _ = filters[0].split(".", 2)
    if not all(subject.startswith(f"{root}.") for subject in filters):
        root = "*"
    # The only wildcard in one job's filters is a final ">", which spans dots like fnmatch's "*".
    patterns = [fnmatch.translate(subject.replace(">", "*")) for subject in filters]
    any_filter = re.compile("|".join(patterns))

    def filtered_sink(stored: StoredMessage) -> None:
        if any_filter.match(stored.subject):
            sink(stored)

    return f"{root}.{job}.>", filtered_sink


def _to_stored(message: Msg) -> StoredMessage:
    seq, stored_at = parse_ack_position(message.reply)
    return StoredMessage(message.subject, seq, message.headers or {}, message.data, time=stored_at)


def _stall_error() -> RequestError:
    return RequestError(
        f"the broker stalled for {_STALL_TIMEOUT:g} s while reading the event log", "timeout"
    )


def _interruption_error() -> RequestError:
    return RequestError("reading the event log was interrupted", "disconnected")


async def _receive_pushed(
    connection: Connection, inbox: str, count: int, sink: Callable[[StoredMessage], None]
) -> None:
    """Receive `count` messages from a JetStream push consumer, and pass each of them to `sink`.

    Clients with per-job credentials are not allowed to use pull consumers. By choosing an event log
    subject as the reply subject, such a client could make the broker store an old event, such as a
    stop request, a second time. The broker prevents this for push consumers.
    """
    # JetStream flow control bounds this queue. None marks the loss of the connection.
    queue: asyncio.Queue[Msg | None] = asyncio.Queue()
    lost = functools.partial(queue.put_nowait, None)
    subscriber = await connection.subscribe(inbox, queue.put_nowait, bounded=False)
    connection.on_lost.append(lost)
    try:
        received = 0
        while received < count:
            if queue.empty():
                async with asyncio.timeout(_STALL_TIMEOUT):
                    message = await queue.get()
            else:
                message = queue.get_nowait()

            if message is None:
                raise _interruption_error()
            if message.reply.startswith("$JS.FC."):  # A flow control request.
                await connection.publish(message.reply)
                continue
            is_status = message.subject == inbox
            if is_status or parse_ack_number(message.reply) != received + 1:
                raise _interruption_error()

            received += 1
            sink(_to_stored(message))
    except TimeoutError:
        raise _stall_error() from None
    finally:
        connection.on_lost.remove(lost)
        await subscriber.stop()


async def _pull(
    connection: Connection, consumer: str, count: int, sink: Callable[[StoredMessage], None]
) -> None:
    """Fetch `count` messages from a JetStream pull consumer, and pass each of them to `sink`."""
    reader = _PullReader(connection, consumer, sink)
    async with contextlib.AsyncExitStack() as cleanup:
        connection.on_lost.append(reader.on_lost)
        cleanup.callback(connection.on_lost.remove, reader.on_lost)
        subscriber = await connection.subscribe(
            f"{reader.inbox}.*", reader.on_message, bounded=False
        )
        cleanup.push_async_callback(subscriber.stop)
        while count > 0:
            received = await reader.pull(min(_BATCH_MESSAGES, count))
            if received == 0:
                return  # Fewer messages than expected, because some were deleted manually.
            count -= received


class _PullReader:
    """Requests one batch at a time from a pull consumer, each with a separate reply subject."""

    def __init__(
        self, connection: Connection, consumer: str, sink: Callable[[StoredMessage], None]
    ) -> None:
        self.inbox = connection.new_inbox()
        self._connection = connection
        self._consumer = consumer
        self._sink = sink
        self._woken = asyncio.Event()
        self._is_lost = False
        self._sink_error: Exception | None = None
        self._pull_number = 0
        # The messages of the current pull, and the status with which the broker has ended it early.
        self._received = 0
        self._status: str | None = None

    @property
    def _reply_subject(self) -> str:
        return f"{self.inbox}.{self._pull_number}"

    async def pull(self, size: int) -> int:
        """Pass up to `size` messages to the sink, and return their number (0 at the end)."""
        self._pull_number += 1
        self._received = 0
        self._status = None
        request = json.dumps({"batch": size, "max_bytes": _BATCH_BYTES, "no_wait": True}).encode()
        await self._connection.publish(
            f"{API}.CONSUMER.MSG.NEXT.{self._consumer}", request, reply=self._reply_subject
        )
        return await self._wait_for_batch(size)

    async def _wait_for_batch(self, size: int) -> int:
        while self._received < size and self._status is None and self._sink_error is None:
            self._woken.clear()
            if self._is_lost:
                raise RequestError(
                    "the connection was lost while reading the event log", "disconnected"
                )
            try:
                async with asyncio.timeout(_STALL_TIMEOUT):
                    await self._woken.wait()
            except TimeoutError:
                raise _stall_error() from None

        if self._sink_error is not None:
            raise self._sink_error

        # 404 means no more messages, and 409 that the next one exceeds this pull's byte limit.
        is_at_end = self._status is not None and self._status.startswith("404")
        if self._received == 0 and not is_at_end:
            raise RequestError(
                f"reading the event log failed with status {self._status}", "disconnected"
            )
        return self._received

    def on_message(self, message: Msg) -> None:
        if self._sink_error is not None:
            return
        self._woken.set()
        headers = message.headers or {}
        if "Status" not in headers:
            self._received += 1
            try:
                self._sink(_to_stored(message))
            except Exception as error:  # noqa: BLE001 - the subscription would only log it
                self._sink_error = error
        elif message.subject == self._reply_subject:  # An earlier pull's status can arrive late.
            self._status = f"{headers['Status']} {headers.get('Description', '')}"

    def on_lost(self) -> None:
        self._is_lost = True
        self._woken.set()
