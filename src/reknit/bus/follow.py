"""Delivers stored and new events exactly once, even across reconnects.

The events of one subject are always delivered in order. Events of different subjects are too,
unless a live message is lost or delayed: that event can then follow later events of other subjects.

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
import heapq
import random
import time
from collections.abc import Callable, Sequence

from nats.aio.msg import Msg

from reknit._utils import log
from reknit._utils.errors import ReknitError, Unauthorized
from reknit.events.subjects import LIVE, ROOT, root_of

from .connection import Connection, RequestError
from .event_log import EventLog
from .jetstream import StoredMessage, live
from .subscriber import Subscriber

# Maximum number of live messages to buffer during a replay. On overflow, they are read from the
# event log instead.
_MAX_BUFFERED_MESSAGES = 20_000
_MIN_RETRY_PAUSE = 0.05
_MAX_RETRY_PAUSE = 2.0
# Seconds between periodic replays in a cluster.
_REPLAY_INTERVAL = 60.0
# Minimum seconds between warnings about live messages that did not come from the event log.
_WARNING_INTERVAL = 10.0

_log = log.get("follow")


def subjects(job: str, areas: Sequence[str] | None) -> list[str]:
    """Return the subject filters for a job and event categories. See `Bus.follow`.

    An item of `areas` is a category, such as `job`, or one kind of event, such as `job.finished`.
    """
    if areas is None:
        return [f"{ROOT}.{job}.>"]

    filters = []
    # The broker rejects filters that are repeated or that overlap.
    for selector in dict.fromkeys(areas):
        area, _, name = selector.partition(".")
        if name and area in areas:
            continue
        if not name:
            name = ">"
        filters.append(f"{root_of(area)}.{job}.{area}.{name}")
    return filters


class _DeliveryCursor:
    """Tracks which events a subscription has delivered.

    Filters skip sequence numbers, so a gap shows only within a subject. Suppose that a replay ended
    at 10, and event 12 of a subject then arrived live. If event 17 names 15 as its predecessor on
    that subject, 15 was missed. The next replay starts after 10, and skips 12 as delivered.

    Attributes:
        last: The highest delivered sequence number.
        complete_through: No event up to this number is believed to be missing, so the next replay
            starts after it. It is never below the end of the latest replay.
    """

    def __init__(self, delivered_through: int = 0) -> None:
        self.last = delivered_through
        self.complete_through = delivered_through
        # Finished replays have delivered all matching events up to this sequence number.
        self._replayed_through = delivered_through
        # The latest delivered sequence number above `_replayed_through`, by subject.
        self._delivered: dict[str, int] = {}

    def is_delivered(self, stored: StoredMessage) -> bool:
        return stored.seq <= self._delivered.get(stored.subject, self._replayed_through)

    def follows_gap(self, stored: StoredMessage) -> bool:
        """Return whether the previous event on a live message's subject was missed."""
        if stored.previous <= self._replayed_through:
            return False
        return stored.previous != self._delivered.get(stored.subject)

    def record_delivery(self, stored: StoredMessage) -> None:
        self._delivered[stored.subject] = stored.seq
        self.last = max(self.last, stored.seq)

    def record_complete(self) -> None:
        """Let the next replay skip everything that has been delivered live."""
        self.complete_through = self.last

    def record_gap(self) -> None:
        """Make the next replay start where the previous one ended."""
        self.complete_through = self._replayed_through

    def record_replay(self, through: int) -> None:
        """Record that a replay has finished at the sequence number `through`."""
        self._replayed_through = max(self._replayed_through, through)
        self.complete_through = self._replayed_through
        self._delivered = {
            subject: seq for subject, seq in self._delivered.items() if seq > self._replayed_through
        }


class _LiveBuffer:
    """The undelivered live messages, ordered by sequence number."""

    def __init__(self) -> None:
        # The second item breaks ties between duplicates, because messages are not comparable.
        self._heap: list[tuple[int, int, StoredMessage]] = []

    def __len__(self) -> int:
        return len(self._heap)

    @property
    def oldest(self) -> StoredMessage:
        _, _, stored = self._heap[0]
        return stored

    def add(self, stored: StoredMessage) -> None:
        heapq.heappush(self._heap, (stored.seq, id(stored), stored))

    def remove_oldest(self) -> None:
        heapq.heappop(self._heap)

    def clear(self) -> None:
        self._heap.clear()


class _ForeignMessages:
    """Logs rate-limited warnings about live messages that did not come from the event log."""

    def __init__(self) -> None:
        self._count = 0
        self._logged_at = 0.0

    def report(self, subject: str) -> None:
        self._count += 1
        now = time.monotonic()
        if self._count == 1 or now - self._logged_at >= _WARNING_INTERVAL:
            self._logged_at = now
            _log.warning(
                "ignored a live message that did not come from the event log",
                subject=subject,
                so_far=self._count,
            )


class _ReplayRetries:
    """The backoff and the error messages of consecutive failed replays."""

    def __init__(self) -> None:
        self._pause = _MIN_RETRY_PAUSE
        self._last_error: str | None = None

    def log_error(self, error: Exception) -> None:
        """Log why a replay has failed, without repeating a warning about a known error."""
        if isinstance(error, RequestError):
            _log.debug("failed to read the event log; retrying", reason=str(error))
        elif not isinstance(error, ReknitError):
            _log.error("unexpected error while reading the event log; retrying", exc_info=error)
        elif self._last_error != str(error):
            self._last_error = str(error)
            if isinstance(error, Unauthorized):
                _log.error("lost permission to read the event log", reason=self._last_error)
            else:
                _log.warning("failed to read the event log; retrying", reason=self._last_error)

    async def back_off(self) -> None:
        await asyncio.sleep(random.uniform(0.5, 1.5) * self._pause)
        self._pause = min(2 * self._pause, _MAX_RETRY_PAUSE)


class LogSubscription:
    """A subscription to the event log, created by `Bus.follow`.

    Between `start` and `stop`, the subscription alternates between two phases on one event loop. It
    starts in the replay phase (`_is_replaying`), in which `_run` delivers stored events and live
    messages accumulate in `_live_buffer`. When no further replay is requested, it enters the live
    phase, in which `_drain` delivers those messages. `request_replay` returns to the replay phase.

    The subclasses in `merged_subscription` extend these hooks: `_attach` connects to the source of
    live messages, `_on_live` receives one, `_deliver` passes one message to the sink, `_drain`
    empties the buffer, and `_catch_up` runs the replay phase.
    An override must preserve these invariants:

    * No live message is delivered while `_is_replaying`, which only `_catch_up` resets.
    * `_replay_requested` is cleared before each replay, so a request during one causes another.
    * While `_drain_is_due`, a call of `_drain` is scheduled, and that call must reset it.
    """

    def __init__(
        self,
        connection: Connection,
        event_log: EventLog,
        filters: Sequence[str],
        sink: Callable[[StoredMessage], None],
        *,
        is_abridged: bool = False,
    ) -> None:
        self._connection = connection
        self._event_log = event_log
        self._filters = list(filters)
        self._sink = sink
        self._subscribers: list[Subscriber] = []
        self._task: asyncio.Task[None] | None = None
        self._stopped = False

        # Whether the caller's initial read may have skipped old events to save time. See `backlog`.
        self.is_abridged = is_abridged
        # Number of times that the event log has been replayed.
        self.replay_count = 0
        # Set once the stored events have been delivered, and cleared by `restart`.
        self.caught_up = asyncio.Event()

        # `restart` replaces the cursor when the broker has lost its event log and has a new one.
        self._cursor = _DeliveryCursor()

        self._live_buffer = _LiveBuffer()
        self._drain_is_due = False
        self._is_replaying = True
        self._replay_requested = asyncio.Event()
        self._first_replay: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._foreign_messages = _ForeignMessages()

    @property
    def last(self) -> int:
        """The sequence number of the latest event that was delivered or skipped as undecodable."""
        return self._cursor.last

    async def start(self, from_seq: int) -> None:
        """Subscribe, and return once the stored events from `from_seq` have been delivered."""
        self._cursor = _DeliveryCursor(delivered_through=max(from_seq - 1, 0))
        self._replay_requested.set()
        self._connection.on_lost.append(self.request_replay)
        self._connection.on_reconnect.append(self.request_replay)
        try:
            await self._attach()
            self._task = asyncio.create_task(self._run(), name="follow")
            await self._first_replay
        except BaseException:
            await self.stop()
            raise

    async def _attach(self) -> None:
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
        """Start again at the first event, because a new event log has replaced a lost one."""
        self._cursor = _DeliveryCursor()
        self.caught_up.clear()
        self._live_buffer.clear()
        self.request_replay()

    # Live messages

    def _on_live(self, message: Msg) -> None:
        """Buffer a live message, or request a replay after an overflow or a change of stream."""
        stored = live(message)
        if stored is None:
            self._foreign_messages.report(message.subject)
        elif stored.headers.get("Nats-Stream", self._event_log.name) != self._event_log.name:
            # A different stream has stored the message, so the event log may have been replaced.
            self._event_log.mark_for_check()
            self.request_replay()
        elif not self._stopped:
            # With key logins, a restricted client could forge a live message with a high sequence
            # number. The real log would then appear to have lost events, and would be deleted.
            if self._connection.login is None:
                self._event_log.record_seen(stored.seq, stored.time)
            self._buffer_or_replay(stored)

    def _buffer_or_replay(self, stored: StoredMessage) -> None:
        if len(self._live_buffer) >= _MAX_BUFFERED_MESSAGES:
            self._live_buffer.clear()
            self.request_replay()
            return
        self._live_buffer.add(stored)
        self._schedule_drain()

    def _schedule_drain(self) -> None:
        # nats-py has a separate queue for each filter. It delivers all messages of one packet
        # before a callback scheduled here runs, so the heap can sort them.
        if not self._is_replaying and not self._drain_is_due:
            self._drain_is_due = True
            asyncio.get_running_loop().call_soon(self._drain)

    def _drain(self) -> None:
        """Deliver the buffered live messages in order, until a gap requires a replay."""
        self._drain_is_due = False
        while self._live_buffer and not self._is_replaying and not self._stopped:
            stored = self._live_buffer.oldest
            if self._cursor.is_delivered(stored):
                self._live_buffer.remove_oldest()
            elif self._cursor.follows_gap(stored):
                _log.info(
                    "missed an event; replaying the event log",
                    subject=stored.subject,
                    seq=stored.seq,
                    missing=stored.previous,
                )
                self._cursor.record_gap()
                self.request_replay()
            else:
                if stored.seq < self.last:
                    _log.warning(
                        "received an event out of order",
                        subject=stored.subject,
                        seq=stored.seq,
                        after=self.last,
                    )
                self._live_buffer.remove_oldest()
                self._deliver(stored)

        if self._is_replaying or self._connection.clustered:
            return
        # If no message from this connection is still queued, no event before `last` is missing.
        if not any(subscriber.pending for subscriber in self._subscribers):
            self._cursor.record_complete()

    def _deliver(self, stored: StoredMessage) -> None:
        self._cursor.record_delivery(stored)
        self._sink(stored)

    # Replaying

    async def _run(self) -> None:
        """Perform each requested replay, and retry failures with exponential backoff.

        Only an authorization error in the first replay is fatal, and `start` raises it.
        """
        retries = _ReplayRetries()
        while True:
            await self._wait_for_replay()
            try:
                await self._connection.wait_connected(float("inf"))
                await self._catch_up()
                if not self._replay_requested.is_set():
                    retries = _ReplayRetries()
                    continue
                # A live message has revealed an event that the replay did not return.
                _log.debug("the replay was incomplete; retrying", last=self.last)
            except Exception as error:  # noqa: BLE001 - the subscription must survive any error
                if isinstance(error, Unauthorized) and not self._first_replay.done():
                    self._first_replay.set_exception(error)
                    return
                retries.log_error(error)

            self.request_replay()
            await retries.back_off()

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
            await self._replay_once()

        self._is_replaying = False
        self._drain()
        # A gap that `_drain` has found concerns an event that the replay did not see as stored.
        # The next replay delivers it like any new event, so the subscriber need not wait for it.
        self.caught_up.set()
        if not self._first_replay.done():
            self._first_replay.set_result(None)

    async def _replay_once(self) -> None:
        """Deliver the missed stored events, unless `restart` replaces the cursor meanwhile."""
        cursor = self._cursor
        position = cursor.complete_through

        def on_stored(stored: StoredMessage) -> None:
            nonlocal position
            if cursor is not self._cursor:
                return
            position = stored.seq
            if not cursor.is_delivered(stored) and not self._stopped:
                self._deliver(stored)

        await self._event_log.replay(self._filters, position + 1, on_stored)
        cursor.record_replay(position)
