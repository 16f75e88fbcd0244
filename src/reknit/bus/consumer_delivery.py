"""Receives a known number of messages from a JetStream push or pull consumer."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
from collections.abc import Callable

from nats.aio.msg import Msg

from .connection import Connection, RequestError
from .jetstream import API, StoredMessage, parse_ack_number, parse_ack_position

# Seconds without a message after which a read fails.
STALL_TIMEOUT = 5.0
_BATCH_MESSAGES = 500
# Above the largest message size, and below the broker's slow consumer limit.
_BATCH_BYTES = 16 * 1024 * 1024


def _to_stored(message: Msg) -> StoredMessage:
    seq, stored_at = parse_ack_position(message.reply)
    return StoredMessage(message.subject, seq, message.headers or {}, message.data, time=stored_at)


def _stall_error() -> RequestError:
    return RequestError(
        f"the broker stalled for {STALL_TIMEOUT:g} s while reading the event log", "timeout"
    )


def _interruption_error() -> RequestError:
    return RequestError("reading the event log was interrupted", "disconnected")


async def receive_pushed(
    connection: Connection, inbox: str, count: int, sink: Callable[[StoredMessage], None]
) -> None:
    """Receive `count` messages from a JetStream push consumer, and pass each of them to `sink`.

    Raises:
        RequestError: If fewer messages arrive, even if the cause is a deletion during the read.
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
                async with asyncio.timeout(STALL_TIMEOUT):
                    message = await queue.get()
            else:
                message = queue.get_nowait()

            if message is None:
                raise _interruption_error()
            if message.reply.startswith("$JS.FC."):  # A flow control request.
                await connection.publish(message.reply)
                continue
            # A status, such as an idle heartbeat, means that the delivery has stopped. The consumer
            # numbers its deliveries from 1, so a different number reveals a lost message.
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


async def receive_pulled(
    connection: Connection, consumer: str, count: int, sink: Callable[[StoredMessage], None]
) -> None:
    """Fetch `count` messages from a JetStream pull consumer, and pass each of them to `sink`.

    If messages are deleted during the read, this returns early when the broker reports the end.
    """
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
                return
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
                async with asyncio.timeout(STALL_TIMEOUT):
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
