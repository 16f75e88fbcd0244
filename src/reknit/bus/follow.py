"""Delivers stored and new events in order and exactly once, even across reconnects.

While a subscriber replays (rereads) the event log, it buffers the new events that arrive on the
`live.*` NATS subjects. It then discards the buffered events that the replay has already delivered.
After a disconnect, delivery is paused until another replay has finished, so that no event is
skipped.

Each new event carries the sequence number of the previous event on its subject. An unknown number
indicates a gap and triggers a replay. Buffer overflows and broker restarts are also handled by a
replay.

A single broker sends events in order, so a replay normally starts after the latest delivered event.
After a gap, or in a NATS cluster, a replay starts where the previous replay ended, and duplicates
are filtered out. A cluster's leader can fail after storing an event but before forwarding it, so
subscribers in a cluster also replay once a minute.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import random
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from nats.aio.msg import Msg

from reknit._utils import log
from reknit._utils.errors import ReknitError, Unauthorized
from reknit.events.subjects import LEDGER_KIND, LIVE, ROOT, narrow, root_of

from .connection import Connection, RequestError, Subscriber
from .event_log import EventLog
from .jetstream import StoredMessage, live
from .streams import belongs_to, precedes

# Maximum number of live messages to buffer during a replay. On overflow, they are read from the
# event log instead.
_MAX_BUFFERED_MESSAGES = 20_000
_MIN_RETRY_PAUSE = 0.05
_MAX_RETRY_PAUSE = 2.0
# Seconds between periodic replays in a cluster.
_REPLAY_INTERVAL = 60.0
# Seconds for which missed events wait for the missed ledger records that may precede them.
_LEDGER_WAIT = 1.0
# Minimum seconds between warnings about live messages that did not come from the event log.
_WARNING_INTERVAL = 10.0

_log = log.get("follow")


def subjects(job: str, areas: Sequence[str] | None) -> list[str]:
    """Return the subject filters for a job and event categories. See `Bus.follow`."""
    if areas is None:
        return [f"{ROOT}.{job}.>"]

    filters = []
    for selector in areas:
        area, _, name = selector.partition(".")
        if not name:
            name = ">"
        filters.append(f"{root_of(area)}.{job}.{area}.{name}")
    return filters


class LogSubscription:
    """A subscription to the event log, created by `Bus.follow`.

    Between `start` and `stop`, the subscription alternates between two phases on one event loop. It
    starts in the replay phase (`_is_replaying`), in which `_run` delivers stored events and live
    messages accumulate in `_live_buffer`. When no further replay is requested, it enters the live
    phase, in which `_drain` delivers those messages. `request_replay` returns to the replay phase.
    """

    def __init__(
        self,
        connection: Connection,
        event_log: EventLog,
        filters: Sequence[str],
        sink: Callable[[StoredMessage], None],
    ) -> None:
        self._connection = connection
        self._event_log = event_log
        self._filters = list(filters)
        self._sink = sink
        self._subscribers: list[Subscriber] = []
        self._task: asyncio.Task[None] | None = None
        self._stopped = False

        # Sequence number of the latest event that was delivered or skipped as undecodable.
        self.last = 0
        # Whether old periodic events may have been omitted.
        self.is_abridged = False
        # Number of times that the event log has been replayed.
        self.replay_count = 0
        # Set once the stored events of the current incarnation have been delivered.
        self.caught_up = asyncio.Event()

        # Replays have delivered all matching events up to this sequence number.
        self._replayed_through = 0
        # The next replay starts after this sequence number. With a single broker, live messages
        # advance it beyond `_replayed_through`, and a gap resets it to `_replayed_through`.
        self._complete_through = 0
        # Sequence number that the current replay has reached.
        self._replay_position = 0
        # Latest delivered sequence number above `_replayed_through`, by subject.
        self._delivered: dict[str, int] = {}

        # A heap of undelivered live messages: (sequence number, tiebreaker, message).
        self._live_buffer: list[tuple[int, int, StoredMessage]] = []
        self._drain_is_due = False
        self._is_replaying = True
        self._replay_requested = asyncio.Event()
        # Counts the calls of `restart`, so that a replay of a replaced log can be ignored.
        self._restarts = 0
        self._first_replay: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        # These limit the warnings about live messages that did not come from the event log.
        self._foreign_count = 0
        self._foreign_logged_at = 0.0

    async def start(self, from_seq: int) -> None:
        """Subscribe, and return once the stored events from `from_seq` have been delivered."""
        self._seek(max(from_seq - 1, 0))
        self._replay_requested.set()
        self._connection.on_lost.append(self.request_replay)
        self._connection.on_reconnect.append(self.request_replay)
        try:
            await self._subscribe()
            self._task = asyncio.create_task(self._run(), name="follow")
            await self._first_replay
        except BaseException:
            await self.stop()
            raise

    def _seek(self, seq: int) -> None:
        """Treat all events up to `seq` as delivered."""
        self.last = seq
        self._replayed_through = seq
        self._complete_through = seq

    async def _subscribe(self) -> None:
        for subject in self._filters:
            subscriber = await self._connection.subscribe(f"{LIVE}.{subject}", self._on_live)
            subscriber.on_drop = self.request_replay
            self._subscribers.append(subscriber)

    async def stop(self) -> None:
        """Cancel the subscription to the event log. Its callback receives no further events."""
        self._stopped = True
        for callbacks in (self._connection.on_lost, self._connection.on_reconnect):
            if self.request_replay in callbacks:
                callbacks.remove(self.request_replay)
        if self._task is not None:
            self._task.cancel()
        if not self._first_replay.done():
            self._first_replay.cancel()
        for subscriber in self._subscribers:
            await subscriber.stop()
        self._subscribers.clear()
        self._live_buffer.clear()

    def request_replay(self) -> None:
        """Pause the delivery of new events, and replay the event log to find missed events."""
        self._is_replaying = True
        self._replay_requested.set()

    def restart(self) -> None:
        """Deliver a new incarnation of the event log from its beginning."""
        self._restarts += 1
        self._seek(0)
        self.caught_up.clear()
        self._delivered.clear()
        self._live_buffer.clear()
        self.request_replay()

    # Live messages

    def _on_live(self, message: Msg) -> None:
        """Buffer a live message, or request a replay after an overflow or a change of stream."""
        stored = live(message)
        if stored is None:
            self._warn_foreign(message.subject)
        elif stored.headers.get("Nats-Stream", self._event_log.name) != self._event_log.name:
            self._event_log.mark_for_check()
            self.request_replay()
        elif not self._stopped:
            # A restricted client could forge a number to get the log replaced.
            if self._connection.login is None:
                self._event_log.record_seen(stored.seq, stored.time)
            if len(self._live_buffer) >= _MAX_BUFFERED_MESSAGES:
                self._live_buffer.clear()
                self.request_replay()
                return
            heapq.heappush(self._live_buffer, (stored.seq, id(stored), stored))
            self._schedule_drain()

    def _schedule_drain(self) -> None:
        # nats-py has a separate queue for each filter. It delivers all messages of one packet
        # before a callback scheduled here runs, so the heap can sort them.
        if not self._is_replaying and not self._drain_is_due:
            self._drain_is_due = True
            asyncio.get_running_loop().call_soon(self._drain)

    def _warn_foreign(self, subject: str) -> None:
        self._foreign_count += 1
        now = time.monotonic()
        if self._foreign_count == 1 or now - self._foreign_logged_at >= _WARNING_INTERVAL:
            self._foreign_logged_at = now
            _log.warning(
                "ignored a live message that did not come from the event log",
                subject=subject,
                so_far=self._foreign_count,
            )

    def _drain(self) -> None:
        """Deliver the buffered live messages in order, until a gap requires a replay."""
        self._drain_is_due = False
        while self._live_buffer and not self._is_replaying and not self._stopped:
            _, _, stored = self._live_buffer[0]
            if self._is_delivered(stored):
                heapq.heappop(self._live_buffer)
            elif self._follows_gap(stored):
                _log.info(
                    "missed an event; replaying the event log",
                    subject=stored.subject,
                    seq=stored.seq,
                    missing=stored.previous,
                )
                self._complete_through = self._replayed_through
                self.request_replay()
            else:
                if stored.seq < self.last:
                    _log.warning(
                        "received an event out of order",
                        subject=stored.subject,
                        seq=stored.seq,
                        after=self.last,
                    )
                heapq.heappop(self._live_buffer)
                self._deliver(stored)

        if self._is_replaying or self._connection.clustered:
            return
        # If no message from this connection is still queued, no event before `last` is missing.
        if not any(subscriber.pending for subscriber in self._subscribers):
            self._complete_through = self.last

    def _is_delivered(self, stored: StoredMessage) -> bool:
        return stored.seq <= self._delivered.get(stored.subject, self._replayed_through)

    def _follows_gap(self, stored: StoredMessage) -> bool:
        """Return whether the previous event on a live message's subject was missed."""
        if stored.previous <= self._replayed_through:
            return False
        return stored.previous != self._delivered.get(stored.subject)

    def _deliver(self, stored: StoredMessage) -> None:
        self._delivered[stored.subject] = stored.seq
        self.last = max(self.last, stored.seq)
        self._sink(stored)

    # Replaying

    async def _run(self) -> None:
        """Perform each requested replay, and retry failures with exponential backoff.

        Only an authorization error in the first replay is fatal, and `start` raises it.
        """
        pause = _MIN_RETRY_PAUSE
        last_error: str | None = None
        while True:
            await self._wait_for_replay()
            try:
                await self._connection.wait_connected(float("inf"))
                await self._catch_up()
                if not self._replay_requested.is_set():
                    pause = _MIN_RETRY_PAUSE
                    last_error = None
                    continue
                # The replica is lagging.
                _log.debug("the replay was incomplete; retrying", last=self.last)
            except Unauthorized as error:
                if not self._first_replay.done():
                    self._first_replay.set_exception(error)
                    return
                if last_error != str(error):
                    last_error = str(error)
                    _log.error("lost permission to read the event log", reason=last_error)
            except RequestError as error:
                _log.debug("failed to read the event log; retrying", reason=str(error))
            except ReknitError as error:
                if last_error != str(error):
                    last_error = str(error)
                    _log.warning("failed to read the event log; retrying", reason=last_error)
            except Exception as error:  # noqa: BLE001 - the subscription must survive any error
                _log.error("unexpected error while reading the event log; retrying", exc_info=error)

            self.request_replay()
            await asyncio.sleep(random.uniform(0.5, 1.5) * pause)
            pause = min(2 * pause, _MAX_RETRY_PAUSE)

    async def _wait_for_replay(self) -> None:
        while not self._replay_requested.is_set():
            try:
                async with asyncio.timeout(random.uniform(0.75, 1.25) * _REPLAY_INTERVAL):
                    await self._replay_requested.wait()
            except TimeoutError:
                if self._connection.clustered:
                    self.request_replay()

    async def _catch_up(self) -> None:
        """Replay until no further replay is requested, and then enter the live phase."""
        while self._replay_requested.is_set():
            self._is_replaying = True
            self._replay_requested.clear()
            self.replay_count += 1
            self._replay_position = self._complete_through
            restarts = self._restarts
            await self._event_log.replay(
                self._filters, self._complete_through + 1, partial(self._on_stored, restarts)
            )
            if restarts != self._restarts:
                continue  # The log was replaced during the replay, so start over.
            self._replayed_through = max(self._replayed_through, self._replay_position)
            self._complete_through = self._replayed_through
            self._delivered = {
                subject: seq
                for subject, seq in self._delivered.items()
                if seq > self._replayed_through
            }

        self._is_replaying = False
        self._drain()
        self.caught_up.set()
        if not self._first_replay.done():
            self._first_replay.set_result(None)

    def _on_stored(self, restarts: int, stored: StoredMessage) -> None:
        if restarts != self._restarts:
            return
        self._replay_position = stored.seq
        if not self._is_delivered(stored) and not self._stopped:
            self._deliver(stored)


class RecordSubscription(LogSubscription):
    """A subscription to the sample ledger, whose live messages a `MergedSubscription` relays."""

    async def _subscribe(self) -> None:
        self._event_log.on_replaced.append(self.restart)

    async def stop(self) -> None:
        """Cancel the subscription."""
        if self.restart in self._event_log.on_replaced:
            self._event_log.on_replaced.remove(self.restart)
        await super().stop()

    def request_replay(self) -> None:
        """Reread the sample ledger, and clear `caught_up` until that has finished."""
        self.caught_up.clear()
        super().request_replay()

    def receive(self, message: Msg) -> None:
        """Deliver a live message without delay, so that no later event overtakes it."""
        self._on_live(message)
        self._drain()


class MergedSubscription(LogSubscription):
    """A subscription to the event log that inserts ledger records once `records` is started.

    Records wait while the event log is being replayed. Events are delivered even if the sample
    ledger is unavailable.
    """

    def __init__(
        self,
        connection: Connection,
        event_log: EventLog,
        ledger: EventLog,
        filters: Sequence[str],
        sink: Callable[[StoredMessage], None],
    ) -> None:
        super().__init__(connection, event_log, filters, sink)
        self.records = RecordSubscription(
            connection, ledger, narrow(filters, [LEDGER_KIND]), self._queue_record
        )
        self._pending_records: deque[StoredMessage] = deque()

    async def stop(self) -> None:
        """Cancel the subscriptions to both streams."""
        await self.records.stop()
        self._pending_records.clear()
        await super().stop()

    def request_replay(self) -> None:
        """Reread both streams to deliver any messages that were missed."""
        self.records.request_replay()
        super().request_replay()

    def _on_live(self, message: Msg) -> None:
        if message.subject.endswith(LEDGER_KIND):
            self.records.receive(message)
        else:
            super()._on_live(message)

    def _queue_record(self, record: StoredMessage) -> None:
        self._pending_records.append(record)
        self._schedule_drain()

    def _deliver_record(self) -> None:
        """Deliver the oldest pending record, or drop it if it belongs to another event log."""
        record = self._pending_records.popleft()
        if belongs_to(record, self._event_log.name):
            self._sink(record)

    def _deliver(self, stored: StoredMessage) -> None:
        while self._pending_records and not precedes(stored, self._pending_records[0]):
            self._deliver_record()
        super()._deliver(stored)

    def _drain(self) -> None:
        super()._drain()
        while self._pending_records and not self._is_replaying:
            self._deliver_record()

    async def _catch_up(self) -> None:
        # In a cluster, the election of the ledger's leader must not delay a membership change.
        if self._first_replay.done() and not self._connection.clustered:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_LEDGER_WAIT):
                    await self.records.caught_up.wait()
        await super()._catch_up()
