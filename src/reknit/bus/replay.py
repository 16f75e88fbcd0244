"""Reads a stream in order, from a given sequence to the latest message, through a short-lived consumer."""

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
from .jetstream import API, Stored, call, number_of, place_of, stream_info

_ANSWER = 5.0
_STALL = 5.0
_ATTEMPTS = 30  # With three replicas, all of these miss the leader once in 200,000 reads. The caller then retries.
_NEXT_ATTEMPT = 0.2  # Seconds without a reply before the next attempt to create a consumer starts.
_BACKOFF = 1.2
_BATCH = 500
_BATCH_BYTES = 16 * 1024 * 1024  # more than one largest message, less than what makes the broker call us slow


async def replay(
    connection: Connection,
    stream: str,
    filters: Sequence[str],
    from_seq: int,
    sink: Callable[[Stored], None],
    *,
    headers_only: bool = False,
    only: str = "",  # "first" or "last": no more than that one
) -> None:
    """Give `sink` every stored message that matches one of the filters, in order, from a sequence on to the newest.

    Raises:
        RequestError: the connection broke or the broker stalled; what was given so far was in order and complete.
        Refused: the broker lets nobody read just now, or us never.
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
    if confined(connection):
        config["filter_subject"], sink = _as_one(filters, sink)
    else:
        config["filter_subjects"] = list(filters)
    # In a cluster, a pull request could be sent before the new consumer's subscription has reached our broker.
    push = confined(connection) or connection.clustered

    async def create(name: str) -> dict[str, Any]:
        own = {**config, "name": name}
        if push:
            own |= {"deliver_subject": connection.new_inbox(), "flow_control": True}
            own |= {"idle_heartbeat": int(_STALL * 1e9)}
        suffix = f".{own['filter_subject']}" if "filter_subject" in own else ""
        body = {"stream_name": stream, "action": "create", "config": own}
        return await call(connection, f"CONSUMER.CREATE.{stream}.{name}{suffix}", body, timeout=_ANSWER)

    consumer = await (_create_on_leader(connection, stream, create) if connection.clustered else create(_new_name()))
    try:
        count = min(int(consumer["num_pending"]), 1) if only else int(consumer["num_pending"])
        if count and push:
            await _pushed(connection, consumer["config"]["deliver_subject"], count, sink)
        elif count:
            await _pull(connection, f"{stream}.{consumer['name']}", count, sink)
    finally:
        await _delete(connection, stream, consumer["name"])


async def _create_on_leader(
    connection: Connection, stream: str, create: Callable[[str], Coroutine[Any, Any, dict[str, Any]]]
) -> dict[str, Any]:
    """Create consumers until the cluster places one on the stream's leader, and return that consumer's info.

    The cluster places a consumer on a random replica, and the API has no option to choose one. A follower may lack
    events that were already acknowledged, so its consumer is discarded. A dead broker is still chosen for some
    minutes and never replies, so the next attempt starts without waiting for the previous one to time out.
    """
    leader = (await stream_info(connection, stream, timeout=_ANSWER))["cluster"]["leader"]
    attempts: dict[asyncio.Task[dict[str, Any]], str] = {}
    delay = _NEXT_ATTEMPT
    try:
        for _ in range(_ATTEMPTS):
            name = _new_name()
            attempts[asyncio.create_task(create(name))] = name
            done, _ = await asyncio.wait(attempts, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                delay *= _BACKOFF
            for attempt in done:
                consumer = attempt.result()
                del attempts[attempt]
                if consumer["cluster"].get("leader") == leader:
                    return consumer
                await _delete(connection, stream, consumer["name"])
        raise RequestError(f"the cluster placed no consumer on {leader}, the leader of the event log", "late")
    finally:
        for attempt in attempts:
            attempt.cancel()
        await asyncio.gather(*attempts, return_exceptions=True)
        for name in attempts.values():
            await _delete(connection, stream, name)


def _new_name() -> str:
    """Return a consumer name that other clients cannot guess, because any client may delete a consumer by name."""
    return secrets.token_hex(11)


async def _delete(connection: Connection, stream: str, consumer: str) -> None:
    """Delete a consumer without waiting for the reply. If the request is lost, the idle consumer expires."""
    if connection.connected:
        with contextlib.suppress(RequestError):
            await connection.publish(f"{API}.CONSUMER.DELETE.{stream}.{consumer}", reply=connection.new_inbox())


class Reads:
    """Reads under way. What was asked of a leader that died, or while there was none, is never answered."""

    def __init__(self) -> None:
        self._open: set[asyncio.Timeout] = set()

    @contextlib.asynccontextmanager
    async def one(self) -> AsyncIterator[None]:
        """The block ends with RequestError when it is interrupted."""
        limit = asyncio.timeout(None)
        try:
            async with limit:
                self._open.add(limit)
                yield
        except TimeoutError:
            raise RequestError("the log has another leader", "lost") from None
        finally:
            self._open.discard(limit)

    def interrupt(self) -> None:
        """End them all, so that they are begun again."""
        while self._open:
            self._open.pop().reschedule(0)


def confined(connection: Connection) -> bool:
    """True if it may read by consumers only, whose one filter names its job, and may not change the stream."""
    return connection.login is not None and connection.login.role != "service"


def _as_one(filters: Sequence[str], sink: Callable[[Stored], None]) -> tuple[str, Callable[[Stored], None]]:
    """A filter that covers several of one job, and a sink that drops the rest: the broker can check only one."""
    if len(filters) == 1:
        return filters[0], sink
    root, job, _ = filters[0].split(".", 2)
    same = all(one.startswith(f"{root}.") for one in filters)
    wanted = re.compile("|".join(fnmatch.translate(one.replace(">", "*")) for one in filters))
    return f"{root if same else '*'}.{job}.>", lambda stored: sink(stored) if wanted.match(stored.subject) else None


async def _pushed(connection: Connection, inbox: str, count: int, sink: Callable[[Stored], None]) -> None:
    """Take so many messages of a push consumer, which begins once we listen.

    Who may pull can name the stream itself as the place for the answer, and so store an old event again: a stop, a
    plan. Of a push consumer the broker refuses that.
    """
    queue: asyncio.Queue[Msg | None] = asyncio.Queue()  # bounded by the flow control
    lost = functools.partial(queue.put_nowait, None)
    listener = await connection.subscribe(inbox, queue.put_nowait, bounded=False)
    connection.on_lost.append(lost)
    try:
        got = 0
        while got < count:
            async with asyncio.timeout(_STALL) if queue.empty() else contextlib.nullcontext():
                message = await queue.get()
            if message is not None and message.reply.startswith("$JS.FC."):
                await connection.publish(message.reply)
            elif message is None or message.subject == inbox or number_of(message.reply) != got + 1:
                raise RequestError("reading the log broke off", "lost")
            else:
                got += 1
                seq, at = place_of(message.reply)
                sink(Stored(message.subject, seq, message.headers or {}, message.data, time=at))
    except TimeoutError:
        raise RequestError(f"the broker stalled for {_STALL:g} s while reading the log", "late") from None
    finally:
        connection.on_lost.remove(lost)
        await listener.stop()


async def _pull(connection: Connection, consumer: str, count: int, sink: Callable[[Stored], None]) -> None:
    inbox = connection.new_inbox()
    woken = asyncio.Event()
    got, status, lost, number = 0, "", False, 0

    def on_message(message: Msg) -> None:
        nonlocal got, status
        woken.set()
        headers = message.headers or {}
        if "Status" in headers:
            # 404: no more there; 409: the next one would not fit into the bytes of this pull. The end of a pull
            # that had all its messages may be told late ("409 Batch Completed"), when the next one runs already.
            if message.subject == f"{inbox}.{number}":
                status = f"{headers['Status']} {headers.get('Description', '')}"
            return
        got += 1
        seq, at = place_of(message.reply)
        sink(Stored(message.subject, seq, headers, message.data, time=at))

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
            await connection.publish(f"{API}.CONSUMER.MSG.NEXT.{consumer}", pull, reply=f"{inbox}.{number}")
            while got < batch and not status:
                woken.clear()
                if lost:
                    raise RequestError("the connection broke while reading the log", "lost")
                try:
                    async with asyncio.timeout(_STALL):
                        await woken.wait()
                except TimeoutError:
                    raise RequestError(f"the broker stalled for {_STALL:g} s while reading the log", "late") from None
            if got == 0:
                if status.startswith("404"):
                    return  # less there than was counted: somebody removed messages by hand
                raise RequestError(f"reading the log ended: {status}", "lost")
            count -= got
    finally:
        connection.on_lost.remove(on_lost)
        await listener.stop()
