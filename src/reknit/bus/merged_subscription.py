"""Delivers events and ledger records, which are stored in two streams, as one sequence.

The broker stores the records of committed training steps in the *sample ledger*, and all other
events in the *event log*. The two streams have independent sequence numbers, but subscribers need
one order. Suppose that a subscriber misses these messages during a disconnect::

    event log:   world.changed                 job.finished
    ledger:                      steps 0-99

It should receive the steps before the end of the job. `MergedSubscription` therefore queues the
records, and delivers each event after the queued records that precede it. `streams.precedes`
defines that order. After a disconnect, the order is best effort: events wait for missed records for
at most `_LEDGER_WAIT`, and not at all if the broker is a cluster.

One NATS subscription receives the live messages of both streams, so that their order is kept.
Both classes extend the hooks that `LogSubscription` documents.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Sequence

from nats.aio.msg import Msg

from reknit.events.subjects import LEDGER_KIND, narrow

from .backlog import Backlog
from .connection import Connection
from .event_log import EventLog
from .follow import LogSubscription
from .jetstream import StoredMessage
from .streams import belongs_to, precedes

# Seconds for which missed events wait for the missed ledger records that may precede them.
_LEDGER_WAIT = 1.0


class RecordSubscription(LogSubscription):
    """A subscription to the sample ledger, whose live messages a `MergedSubscription` relays."""

    async def _attach(self) -> None:
        """Watch for a new ledger. Live messages arrive through `receive` instead of NATS."""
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
    """A subscription to the event log that also delivers the records of the sample ledger.

    `Bus.follow` creates and starts it. It owns a `RecordSubscription`, which it starts and stops.
    Records wait while the event log is being replayed. Events are delivered even if the sample
    ledger is unavailable.

    Args:
        connection: The connection to the broker.
        event_log: The client of the event log.
        ledger: The client of the sample ledger.
        filters: The NATS subject filters for both streams.
        sink: Receives each event and each record.
        backlog: The caller's initial read. Records are delivered from where that read ended.
    """

    def __init__(
        self,
        connection: Connection,
        event_log: EventLog,
        ledger: EventLog,
        filters: Sequence[str],
        sink: Callable[[StoredMessage], None],
        *,
        backlog: Backlog,
    ) -> None:
        super().__init__(connection, event_log, filters, sink, is_abridged=backlog.is_abridged)
        self._ledger = ledger
        self._ledger_position = backlog.ledger_end
        self._records = RecordSubscription(
            connection, ledger, narrow(filters, [LEDGER_KIND]), self._queue_record
        )
        self._pending_records: deque[StoredMessage] = deque()

    async def start(self, from_seq: int) -> None:
        """Subscribe to the event log from `from_seq`, and then to the sample ledger."""
        await super().start(from_seq)
        await self._records.start(self._ledger_position.next_in(self._ledger))

    async def stop(self) -> None:
        """Cancel the subscriptions to both streams."""
        await self._records.stop()
        self._pending_records.clear()
        await super().stop()

    def request_replay(self) -> None:
        """Reread both streams to deliver any messages that were missed."""
        self._records.request_replay()
        super().request_replay()

    def _on_live(self, message: Msg) -> None:
        if message.subject.endswith(LEDGER_KIND):
            self._records.receive(message)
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
        """Deliver an event after the pending records that precede it."""
        while self._pending_records and not precedes(stored, self._pending_records[0]):
            self._deliver_record()
        super()._deliver(stored)

    def _drain(self) -> None:
        """Deliver the buffered events, and then the records that follow all of them."""
        super()._drain()
        while self._pending_records and not self._is_replaying:
            self._deliver_record()

    async def _catch_up(self) -> None:
        """Replay the event log, after a short wait for missed records that may precede events."""
        # In a cluster, the election of the ledger's leader must not delay a membership change.
        is_later_replay = self._first_replay.done()
        if is_later_replay and not self._connection.clustered:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_LEDGER_WAIT):
                    await self._records.caught_up.wait()
        await super()._catch_up()
