"""Delivers stored and new events exactly once, even across reconnects.

For each stream, a subscription alternates between two phases. During a replay, it buffers the live
messages. It then delivers those that the replay has not, until a disconnect, an overflow, a leader
election or a gap requires another replay. A cluster's leader can fail after storing an event but
before forwarding it, so subscribers in a cluster also replay once a minute.

The events of one subject are always delivered in order. Events of different subjects are too,
unless a live message is lost or delayed. Ledger records are merged with the events in the order of
`precedes`, so that the last steps of a job arrive before its end. After a disconnect, that order is
best effort, because events are delivered even if the ledger is unavailable.
"""

from __future__ import annotations

import asyncio
import heapq
import math
import time
from collections import deque

from nats.aio.msg import Msg

from reknit._utils import log
from reknit._utils.background_tasks import Tasks, resolve, wait_for_event, wait_for_first
from reknit._utils.backoff import jitter, pauses
from reknit._utils.errors import ReknitError, Unauthorized
from reknit.events.subjects import LEDGER_KIND, LIVE

from .backlog import Backlog, Extent
from .connection import RequestError, Subscriber
from .envelope import Sink, StoredMessage, belongs_to, precedes
from .jetstream import live
from .streams import Stream

_MAX_BUFFERED_MESSAGES = 20_000  # On overflow, the messages are read from the stream instead.
_MIN_RETRY_PAUSE = 0.05
_MAX_RETRY_PAUSE = 2.0
_REPLAY_INTERVAL = 60.0
_WARNING_INTERVAL = 10.0
# Seconds for which missed events wait for the missed ledger records that may precede them.
_LEDGER_WAIT = 1.0

_log = log.get("follow")


class _Cursor:
    """Passes each message of one stream to `sink` once.

    Filters skip sequence numbers, so a gap shows only within a subject. Suppose that a replay ended
    at 10, and event 12 of a subject then arrived live. If event 17 names 15 as its predecessor on
    that subject, 15 was missed. The next replay starts after 10, and skips 12 as delivered.
    """

    def __init__(self, delivered: Extent, sink: Sink) -> None:
        self.stream = delivered.stream
        self.filters = delivered.filters
        self.is_live = asyncio.Event()
        self.needs_replay = asyncio.Event()
        self._sink = sink
        self.reset(0 if delivered.is_lost else delivered.end)

    def reset(self, seq: int) -> None:
        self._last = seq
        self._replayed_through = seq
        self._complete_through = seq  # The next replay starts after this number.
        self._delivered: dict[str, int] = {}  # The latest delivered number of each subject.
        self._buffer: list[StoredMessage] = []  # A heap of the undelivered live messages.
        self.request_replay()

    def request_replay(self) -> None:
        self.is_live.clear()
        self.needs_replay.set()

    def buffer(self, stored: StoredMessage) -> None:
        stream = self.stream
        if stored.headers.get("Nats-Stream", stream.name) != stream.name:
            stream.mark_for_check()
            self.request_replay()
            return
        # On a secured broker, a restricted client could forge a live message with a high sequence
        # number. The real log would then appear to have lost events, and would be deleted.
        if stream.connection.login is None:
            stream.record_seen(stored)
        heapq.heappush(self._buffer, stored)
        if len(self._buffer) > _MAX_BUFFERED_MESSAGES:
            self._buffer.clear()
            self.request_replay()

    def drain(self, *, is_complete: bool) -> None:
        """Deliver the buffer up to any gap. If it `is_complete`, no earlier message can follow."""
        while self._buffer and self.is_live.is_set():
            stored = self._buffer[0]
            if stored.previous > self._delivered_through(stored.subject):
                _log.info(
                    "missed an event; replaying the event log",
                    subject=stored.subject,
                    missing=stored.previous,
                )
                self._complete_through = self._replayed_through
                self.request_replay()
            else:
                self._deliver(heapq.heappop(self._buffer))
        if is_complete and self.is_live.is_set():
            self._complete_through = self._last

    async def replay(self) -> None:
        self.needs_replay.clear()  # A request during this replay causes a further replay.
        delivered = self._delivered  # A `reset` replaces it, which voids this replay.
        position = self._complete_through

        def on_stored(stored: StoredMessage) -> None:
            nonlocal position
            if delivered is self._delivered:
                position = stored.seq
                self._deliver(stored)

        await self.stream.replay(self.filters, position + 1, on_stored)
        if delivered is self._delivered:
            self._replayed_through = self._complete_through = position

    def _delivered_through(self, subject: str) -> int:
        return max(self._delivered.get(subject, 0), self._replayed_through)

    def _deliver(self, stored: StoredMessage) -> None:
        if stored.seq > self._delivered_through(stored.subject):
            self._delivered[stored.subject] = stored.seq
            self._last = max(self._last, stored.seq)
            self._sink(stored)


class LogSubscription:
    """A subscription that continues after a backlog, created by `Bus.follow`."""

    def __init__(self, backlog: Backlog, sink: Sink) -> None:
        self.is_abridged = backlog.is_abridged
        # Set once the stored events have been delivered, and cleared if the event log is replaced.
        self.caught_up = asyncio.Event()
        self._connection = backlog.events.stream.connection
        self._sink = sink
        self._pending_records: deque[StoredMessage] = deque()
        self._events = _Cursor(backlog.events, self._deliver_event)
        self._records = _Cursor(backlog.records, self._queue_record)
        self._subscribers: list[Subscriber] = []
        self._tasks = Tasks()
        self._is_drain_scheduled = False
        self._next_warning_at = 0.0

    async def start(self) -> None:
        """Subscribe, and return once the stored messages have been delivered."""
        # One NATS subscription receives the live messages of both streams, which keeps their order.
        for subject in self._events.filters:
            subscriber = await self._connection.subscribe(f"{LIVE}.{subject}", self._on_live)
            subscriber.on_drop = self.request_replay
            self._subscribers.append(subscriber)
        for cursor in (self._events, self._records):
            if cursor.filters:
                first_replay: asyncio.Future[None] = asyncio.Future()
                task = self._tasks.start(self._keep_up(cursor, first_replay))
                await wait_for_first(task, first_replay)
                if task.done():
                    task.result()

    async def stop(self) -> None:
        """Cancel the subscription. Its callback receives no further events."""
        self._sink = lambda _stored: None
        self._tasks.cancel()
        for subscriber in self._subscribers:
            await subscriber.stop()

    def request_replay(self) -> None:
        """Pause the delivery of live messages, and replay both streams to find missed ones."""
        self._events.request_replay()
        self._records.request_replay()

    def restart(self, stream: Stream) -> None:
        """Start again at the first message of a stream that has a new incarnation."""
        if stream is self._records.stream:
            self._records.reset(0)
        else:
            self._events.reset(0)
            self._records.request_replay()
            self.caught_up.clear()

    async def _keep_up(self, cursor: _Cursor, first_replay: asyncio.Future[None]) -> None:
        """Perform each requested replay. Only a lack of permission for the first one is fatal."""
        while True:
            last_error = ""
            for pause in pauses(_MIN_RETRY_PAUSE, _MAX_RETRY_PAUSE, spread=0.5):
                try:
                    await self._catch_up(cursor, is_first=not first_replay.done())
                    resolve(first_replay)
                except Exception as error:
                    if isinstance(error, Unauthorized) and not first_replay.done():
                        raise
                    if not isinstance(error, RequestError) and str(error) != last_error:
                        last_error = str(error)
                        _log.warning(
                            "failed to read the event log; retrying",
                            reason=last_error,
                            exc_info=None if isinstance(error, ReknitError) else error,
                        )
                    cursor.request_replay()
                # A live message can also reveal an event that a successful replay did not return.
                if not cursor.needs_replay.is_set():
                    break
                await asyncio.sleep(pause)

            interval = jitter.uniform(0.75, 1.25) * _REPLAY_INTERVAL
            while not await wait_for_event(cursor.needs_replay, interval):
                if self._connection.clustered:
                    cursor.request_replay()

    async def _catch_up(self, cursor: _Cursor, *, is_first: bool) -> None:
        await self._connection.wait_connected(math.inf)
        follows_records = cursor is self._events and self._records.filters and not is_first
        # In a cluster, the election of the ledger's leader must not delay a membership change.
        if follows_records and not self._connection.clustered:
            await wait_for_event(self._records.is_live, _LEDGER_WAIT)
        while cursor.needs_replay.is_set():
            await cursor.replay()
        cursor.is_live.set()
        self._drain()
        if cursor is self._events:
            self.caught_up.set()

    def _on_live(self, message: Msg) -> None:
        if stored := live(message):
            cursor = self._records if stored.subject.endswith(LEDGER_KIND) else self._events
            cursor.buffer(stored)
            self._schedule_drain()
        elif time.monotonic() >= self._next_warning_at:
            self._next_warning_at = time.monotonic() + _WARNING_INTERVAL
            _log.warning(
                "ignored a live message that did not come from the event log",
                subject=message.subject,
            )

    def _schedule_drain(self) -> None:
        # nats-py has a separate queue for each filter. It delivers all messages of one packet
        # before a callback scheduled here runs, so the heap can sort them.
        if not self._is_drain_scheduled:
            self._is_drain_scheduled = True
            asyncio.get_running_loop().call_soon(self._drain)

    def _drain(self) -> None:
        # A single broker sends its messages in order, so only nats-py can hold an earlier one.
        is_complete = not self._connection.clustered and not any(
            subscriber.pending for subscriber in self._subscribers
        )
        self._records.drain(is_complete=is_complete)
        self._is_drain_scheduled = False
        self._events.drain(is_complete=is_complete)
        while self._pending_records and self._events.is_live.is_set():
            self._deliver_record()

    def _queue_record(self, record: StoredMessage) -> None:
        self._pending_records.append(record)
        self._schedule_drain()

    def _deliver_event(self, event: StoredMessage) -> None:
        while self._pending_records and not precedes(event, self._pending_records[0]):
            self._deliver_record()
        self._sink(event)

    def _deliver_record(self) -> None:
        record = self._pending_records.popleft()
        if belongs_to(record, self._events.stream.name):
            self._sink(record)
