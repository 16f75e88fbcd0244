"""Reads a JetStream stream in order, from a given sequence number to its end, through a temporary consumer."""

from __future__ import annotations

import asyncio
import contextlib
import fnmatch
import functools
import json
import re
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from typing import Any

from nats.aio.msg import Msg

from .connection import Connection, RequestError
from .jetstream import API, StoredMessage, call, parse_ack_number, parse_ack_position, stream_info

_REPLY_TIMEOUT = 5.0
_STALL_TIMEOUT = 5.0
# With three replicas, all of these miss the leader once in 200,000 reads. The caller then retries.
_ATTEMPTS = 30
_NEXT_ATTEMPT = 0.2  # Seconds without a reply before the next attempt to create a consumer starts.
_BACKOFF = 1.2
_BATCH = 500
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
    only: str = "",  # "first" or "last" reads only that message.
) -> None:
    """Call `sink` with each message of a JetStream stream that matches `filters`, in order from `from_seq`.

    Raises:
        RequestError: If the connection breaks or the broker stalls. The messages delivered until
            then have no gaps.
        Refused: If the broker rejects the read, either temporarily or permanently.
    """
    start = {"deliver_policy": "by_start_sequence", "opt_start_seq": max(from_seq, 1)}
    config: dict[str, Any] = {
        **({"deliver_policy": "last"} if only == "last" else start),
        "ack_policy": "none",
        "mem_storage": True,
        "num_replicas": 1,
        "headers_only": headers_only,
        "inactive_threshold": int(30e9),
    }
    if is_restricted(connection):
        config["filter_subject"], sink = _merge_filters(filters, sink)
    else:
        config["filter_subjects"] = list(filters)
    # In a cluster, a pull request could be sent before the new consumer's subscription has reached
    # our broker.
    push = is_restricted(connection) or connection.clustered

    async def create(name: str) -> dict[str, Any]:
        own = {**config, "name": name}
        if push:
            own |= {"deliver_subject": connection.new_inbox(), "flow_control": True}
            own |= {"idle_heartbeat": int(_STALL_TIMEOUT * 1e9)}
        suffix = f".{own['filter_subject']}" if "filter_subject" in own else ""
        body = {"stream_name": stream, "action": "create", "config": own}
        return await call(
            connection, f"CONSUMER.CREATE.{stream}.{name}{suffix}", body, timeout=_REPLY_TIMEOUT
        )

    consumer = await (
        _create_on_leader(connection, stream, create)
        if connection.clustered
        else create(_new_name())
    )
    try:
        count = min(int(consumer["num_pending"]), 1) if only else int(consumer["num_pending"])
        if count and push:
            await _receive_pushed(connection, consumer["config"]["deliver_subject"], count, sink)
        elif count:
            await _pull(connection, f"{stream}.{consumer['name']}", count, sink)
    finally:
        await _delete(connection, stream, consumer["name"])


async def _create_on_leader(
    connection: Connection,
    stream: str,
    create: Callable[[str], Coroutine[Any, Any, dict[str, Any]]],
) -> dict[str, Any]:
    """Create a JetStream consumer on the broker that leads the stream, and return the consumer's info.

    A follower may lack events that were already acknowledged. The cluster places each consumer on a
    random replica, so consumers are created and discarded until one is on the leader. Attempts
    overlap, because the cluster keeps choosing a failed broker for some minutes.

    Raises:
        RequestError: If the leader has changed meanwhile. A former leader that is restarting can
            report an empty log.
    """
    leader, since = await _leadership(connection, stream)
    attempts: dict[asyncio.Task[dict[str, Any]], str] = {}
    delay = _NEXT_ATTEMPT
    try:
        for _ in range(_ATTEMPTS):
            name = _new_name()
            attempts[asyncio.create_task(create(name))] = name
            done, _ = await asyncio.wait(
                attempts, timeout=delay, return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                delay *= _BACKOFF
            for attempt in done:
                consumer = attempt.result()
                if consumer["cluster"].get("leader") == leader:
                    if await _leadership(connection, stream) != (leader, since):
                        raise RequestError("the event log's leader changed", "lost")
                    del attempts[attempt]
                    return consumer
                del attempts[attempt]
                await _delete(connection, stream, consumer["name"])
        raise RequestError(
            f"the cluster placed no consumer on {leader}, the leader of the event log", "late"
        )
    finally:
        for attempt in attempts:
            attempt.cancel()
        await asyncio.gather(*attempts, return_exceptions=True)
        for name in attempts.values():
            await _delete(connection, stream, name)


async def _leadership(connection: Connection, stream: str) -> tuple[str, str | None]:
    """Return the name of the broker that leads a stream, and the time of its election if the broker reports it."""
    cluster = (await stream_info(connection, stream, timeout=_REPLY_TIMEOUT))["cluster"]
    return cluster["leader"], cluster.get("leader_since")


def _new_name() -> str:
    """Return a random JetStream consumer name, because any client that guesses the name can delete the consumer."""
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
    """Tracks pending reads of the event log, so that they can be aborted when the broker that serves them fails."""

    def __init__(self) -> None:
        self._open: set[asyncio.Timeout] = set()

    @contextlib.asynccontextmanager
    async def one(self) -> AsyncIterator[None]:
        """A context manager for one read of the event log, which raises `RequestError` if `interrupt` is called."""
        limit = asyncio.timeout(None)
        try:
            async with limit:
                self._open.add(limit)
                yield
        except TimeoutError:
            raise RequestError("the event log's leader changed", "lost") from None
        finally:
            self._open.discard(limit)

    def interrupt(self) -> None:
        """Abort all pending reads of the event log, so that their callers retry them."""
        while self._open:
            self._open.pop().reschedule(0)


def is_restricted(connection: Connection) -> bool:
    """Return whether the connection's credentials limit it to the events of one job, unlike those of a service."""
    return connection.login is not None and connection.login.role != "service"


def _merge_filters(
    filters: Sequence[str], sink: Callable[[StoredMessage], None]
) -> tuple[str, Callable[[StoredMessage], None]]:
    """Combine several NATS subject filters of a job into one broader filter, and return it with a wrapped `sink`.

    The wrapped `sink` drops messages that match none of the original filters. This is needed
    because the broker can check permissions only for consumers with a single filter.
    """
    if len(filters) == 1:
        return filters[0], sink
    root, job, _ = filters[0].split(".", 2)
    same = all(one.startswith(f"{root}.") for one in filters)
    wanted = re.compile("|".join(fnmatch.translate(one.replace(">", "*")) for one in filters))
    return (
        f"{root if same else '*'}.{job}.>",
        lambda stored: sink(stored) if wanted.match(stored.subject) else None,
    )


async def _receive_pushed(
    connection: Connection, inbox: str, count: int, sink: Callable[[StoredMessage], None]
) -> None:
    """Receive `count` messages from a JetStream push consumer, and pass each of them to `sink`.

    Clients with per-job credentials are not allowed to use pull consumers. By choosing an event log
    subject as the reply subject, such a client could make the broker store an old event, such as a
    stop request, a second time. The broker prevents this for push consumers.
    """
    queue: asyncio.Queue[Msg | None] = asyncio.Queue()  # Bounded by JetStream flow control.
    lost = functools.partial(queue.put_nowait, None)
    listener = await connection.subscribe(inbox, queue.put_nowait, bounded=False)
    connection.on_lost.append(lost)
    try:
        got = 0
        while got < count:
            async with (
                asyncio.timeout(_STALL_TIMEOUT) if queue.empty() else contextlib.nullcontext()
            ):
                message = await queue.get()
            if message is not None and message.reply.startswith("$JS.FC."):
                await connection.publish(message.reply)
            elif (
                message is None
                or message.subject == inbox
                or parse_ack_number(message.reply) != got + 1
            ):
                raise RequestError("reading the event log was interrupted", "lost")
            else:
                got += 1
                seq, at = parse_ack_position(message.reply)
                sink(
                    StoredMessage(
                        message.subject, seq, message.headers or {}, message.data, time=at
                    )
                )
    except TimeoutError:
        raise RequestError(
            f"the broker stalled for {_STALL_TIMEOUT:g} s while reading the event log", "late"
        ) from None
    finally:
        connection.on_lost.remove(lost)
        await listener.stop()


async def _pull(
    connection: Connection, consumer: str, count: int, sink: Callable[[StoredMessage], None]
) -> None:
    inbox = connection.new_inbox()
    woken = asyncio.Event()
    got = 0
    status = ""
    lost = False
    number = 0

    def on_message(message: Msg) -> None:
        nonlocal got, status
        woken.set()
        headers = message.headers or {}
        if "Status" in headers:
            # 404 means no more messages, and 409 that the next one exceeds this pull's byte limit.
            # The status of an earlier pull ("409 Batch Completed") can arrive late and must be
            # ignored.
            if message.subject == f"{inbox}.{number}":
                status = f"{headers['Status']} {headers.get('Description', '')}"
            return
        got += 1
        seq, at = parse_ack_position(message.reply)
        sink(StoredMessage(message.subject, seq, headers, message.data, time=at))

    def on_lost() -> None:
        nonlocal lost
        lost = True
        woken.set()

    connection.on_lost.append(on_lost)
    listener = await connection.subscribe(f"{inbox}.*", on_message, bounded=False)
    try:
        while count > 0:
            got, status, number = 0, "", number + 1
            batch = min(_BATCH, count)
            pull = json.dumps({"batch": batch, "max_bytes": _BATCH_BYTES, "no_wait": True}).encode()
            await connection.publish(
                f"{API}.CONSUMER.MSG.NEXT.{consumer}", pull, reply=f"{inbox}.{number}"
            )
            while got < batch and not status:
                woken.clear()
                if lost:
                    raise RequestError(
                        "the connection was lost while reading the event log", "lost"
                    )
                try:
                    async with asyncio.timeout(_STALL_TIMEOUT):
                        await woken.wait()
                except TimeoutError:
                    raise RequestError(
                        f"the broker stalled for {_STALL_TIMEOUT:g} s while reading the event log",
                        "late",
                    ) from None
            if got == 0:
                if status.startswith("404"):
                    return  # Fewer messages than expected, because some were deleted manually.
                raise RequestError(f"reading the event log failed with status {status}", "lost")
            count -= got
    finally:
        connection.on_lost.remove(on_lost)
        await listener.stop()
