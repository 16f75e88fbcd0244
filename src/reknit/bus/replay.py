"""Reading a stream from a sequence on to the newest, in order: from a consumer that the broker forgets."""

from __future__ import annotations

import asyncio
import contextlib
import fnmatch
import functools
import json
import re
import secrets
from collections.abc import AsyncIterator, Callable, Sequence

from nats.aio.msg import Msg

from .nats_connection.connection import Connection, NotAnswered
from .nats_connection.jetstream_api import API, call
from .nats_connection.stored_message import Stored, number_of, place_of

_ANSWER = 5.0
_STALL = 5.0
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
        NotAnswered: the connection broke or the broker stalled; what was given so far was in order and complete.
        Refused: the broker lets nobody read just now, or us never.
    """
    name = secrets.token_hex(11)
    start = {"deliver_policy": "by_start_sequence", "opt_start_seq": max(from_seq, 1)}
    config = {
        "name": name,
        **({"deliver_policy": "last"} if only == "last" else start),
        "ack_policy": "none",
        "mem_storage": True,
        "num_replicas": 1,
        "headers_only": headers_only,
        "inactive_threshold": int(30e9),
    }
    if connection.clustered:
        # Made by the stream's leader alone, as for a mirror. Any other needs the cluster's leader, which puts it on a
        # replica by chance: one that lags, or for minutes one that is dead. It must push, and cannot be deleted.
        config |= {"direct": True, "inactive_threshold": int(_STALL * 1e9)}

    async def create(suffix: str, **more: object) -> int:
        body = {"stream_name": stream, "action": "create", "config": config | more}
        made = await call(connection, f"CONSUMER.CREATE.{stream}.{name}{suffix}", body, timeout=_ANSWER)
        return min(int(made["num_pending"]), 1) if only else int(made["num_pending"])

    inbox = connection.new_inbox()
    push = {"deliver_subject": inbox, "flow_control": True, "idle_heartbeat": int(_STALL * 1e9)}
    if confined(connection):
        one, sink = _as_one(filters, sink)
        if count := await create(f".{one}", filter_subject=one, **push):
            await _pushed(connection, inbox, count, sink)
    elif connection.clustered:
        if count := await create("", filter_subjects=list(filters), **push):
            await _pushed(connection, inbox, count, sink)
    elif count := await create("", filter_subjects=list(filters)):
        await _pull(connection, f"{stream}.{name}", count, sink)
    if not connection.clustered:
        # Not awaited on purpose: the broker forgets it by itself if this is lost.
        await connection.send(f"{API}.CONSUMER.DELETE.{stream}.{name}", reply=connection.new_inbox())


class Reads:
    """Reads under way. What was asked of a leader that died, or while there was none, is never answered."""

    def __init__(self) -> None:
        self._open: set[asyncio.Timeout] = set()

    @contextlib.asynccontextmanager
    async def one(self) -> AsyncIterator[None]:
        """The block ends with NotAnswered when it is interrupted."""
        limit = asyncio.timeout(None)
        try:
            async with limit:
                self._open.add(limit)
                yield
        except TimeoutError:
            raise NotAnswered("the log has another leader", "lost") from None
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
    listener = await connection.listen(inbox, queue.put_nowait, bounded=False)
    connection.on_lost.append(lost)
    try:
        got = 0
        while got < count:
            async with asyncio.timeout(_STALL) if queue.empty() else contextlib.nullcontext():
                message = await queue.get()
            if message is not None and message.reply.startswith("$JS.FC."):
                await connection.send(message.reply)
            elif message is None or message.subject == inbox or number_of(message.reply) != got + 1:
                raise NotAnswered("reading the log broke off", "lost")
            else:
                got += 1
                seq, at = place_of(message.reply)
                sink(Stored(message.subject, seq, message.headers or {}, message.data, time=at))
    except TimeoutError:
        raise NotAnswered(f"the broker stalled for {_STALL:g} s while reading the log", "late") from None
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
    listener = await connection.listen(f"{inbox}.*", on_message, bounded=False)
    try:
        while count > 0:
            got, status, number = 0, "", number + 1
            batch = min(_BATCH, count)
            pull = json.dumps({"batch": batch, "max_bytes": _BATCH_BYTES, "no_wait": True}).encode()
            await connection.send(f"{API}.CONSUMER.MSG.NEXT.{consumer}", pull, reply=f"{inbox}.{number}")
            while got < batch and not status:
                woken.clear()
                if lost:
                    raise NotAnswered("the connection broke while reading the log", "lost")
                try:
                    async with asyncio.timeout(_STALL):
                        await woken.wait()
                except TimeoutError:
                    raise NotAnswered(f"the broker stalled for {_STALL:g} s while reading the log", "late") from None
            if got == 0:
                if status.startswith("404"):
                    return  # less there than was counted: somebody removed messages by hand
                raise NotAnswered(f"reading the log ended: {status}", "lost")
            count -= got
    finally:
        connection.on_lost.remove(on_lost)
        await listener.stop()
