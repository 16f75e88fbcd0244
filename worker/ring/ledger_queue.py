"""Queues the sample ledger records, which describe committed steps, until the event log has stored them.

Every worker keeps the records that are not known to be stored, and the owner of slot 0 publishes them. If that worker
fails, the next owner of slot 0 publishes them again. A record can therefore appear twice, but it is never lost. The
sample orders that a custom sampler has drawn are published in the same way.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable

import msgspec

from reknit.events import OrderDrawn, StepsCommitted
from reknit.runtime import msgpack_codec
from reknit.sampling import step_time_histogram
from reknit.worker.collective.step_agreement import Committed

from .event_sink import EventSink

_FLUSH_INTERVAL = 1.0
_MAX_RECORDS = 500
_MAX_METRICS = 32  # The monitor keeps a curve of each metric for the whole run.


class Record(msgspec.Struct, frozen=True):
    """A committed step and its global mean loss."""

    of: Committed
    loss: float | None
    seconds: float = 0.0  # The time since the previous commit of the same generation, or 0 if unknown.


class LedgerQueue:
    """A thread-safe queue of the records of committed steps that the event log has not acknowledged yet.

    Args:
        on_stored: Called on any thread after the broker has stored some records.
    """

    def __init__(self, run: str, slots: int, sink: EventSink, *, on_stored: Callable[[], None] = lambda: None) -> None:
        self.stored = -1
        self._run, self._slots, self._sink, self._on_stored = run, slots, sink, on_stored
        self._records: list[Record] = []
        self._orders: dict[int, OrderDrawn] = {}  # The key is the step whose record includes the order.
        self._sent = -1
        self._last_flush = time.monotonic()
        self._previous: tuple[int, int, float] | None = None
        """The step, the generation and the time of the previous commit."""
        self._lock = threading.Lock()

    def add(self, record: Record, *, publish: bool) -> None:
        """Queue the record of a committed step. With `publish`, also publish the queue if a flush is due."""
        now, of = time.monotonic(), record.of
        previous, self._previous = self._previous, (of.step, of.generation, now)
        if previous is not None and previous[:2] == (of.step - 1, of.generation):
            record = Record(of, record.loss, now - previous[2])
        with self._lock:
            self._records.append(record)
        if publish and (now - self._last_flush >= _FLUSH_INTERVAL or len(self._records) >= _MAX_RECORDS):
            self.flush()

    def add_order(self, step: int, order: OrderDrawn) -> None:
        """Attach the sample order of an epoch to the record of this worker's first step in that epoch."""
        with self._lock:
            self._orders[step] = order

    def mark_stored(self, stored: int) -> None:
        """Discard the queued records up to step `stored`, because the event log has stored them."""
        with self._lock:
            if stored > self.stored:
                self.stored = stored
                self._records = [r for r in self._records if r.of.step > stored]
                self._orders = {step: order for step, order in self._orders.items() if step > stored}

    def rewind(self, step: int) -> None:
        """Discard the records of `step` and of later steps, because the run resumes from an earlier state."""
        with self._lock:
            self._records = [r for r in self._records if r.of.step < step]
            self._sent = min(self._sent, step - 1)
            self.stored = min(self.stored, step - 1)

    def resend(self) -> None:
        """Mark all queued step records as unpublished, because the worker that published them may have failed."""
        with self._lock:
            self._sent = self.stored

    def export(self) -> bytes:
        """Serialize the queued step records, so that they can accompany a copy of the training state."""
        with self._lock:
            records = [[msgpack_codec.encode(r.of), r.loss] for r in self._records]
            orders = [[step, msgpack_codec.encode(order)] for step, order in self._orders.items()]
            return msgpack_codec.pack([self.stored, records, *orders])

    def merge(self, exported: bytes) -> None:
        """Add the step records from `export`, which accompanied a copy of the training state, to this queue."""
        stored, records, *orders = msgpack_codec.unpack(exported)
        taken = [Record(msgpack_codec.decode(of, Committed), loss) for of, loss in records]
        with self._lock:
            self._orders |= {step: msgpack_codec.decode(order, OrderDrawn) for step, order in orders}
            newer = [r for r in self._records if not taken or r.of.step > taken[-1].of.step]
            self.stored = max(self.stored, int(stored))
            self._records = [r for r in (*taken, *newer) if r.of.step > self.stored]

    def flush(self) -> None:
        """Publish all unpublished step records. Consecutive steps with the same assignment share one event."""
        with self._lock:
            due = [r for r in self._records if r.of.step > self._sent]
            if due:
                self._sent = due[-1].of.step
            self._last_flush = time.monotonic()
            orders = dict(self._orders)
        batch: list[Record] = []
        for record in due:
            if batch and not _can_merge(batch[-1], record):
                self._publish(batch, orders)
                batch = []
            batch.append(record)
        if batch:
            self._publish(batch, orders)

    @property
    def empty(self) -> bool:
        """Whether the event log is known to have stored the records of all committed steps."""
        with self._lock:
            return not self._records

    def _publish(self, batch: list[Record], orders: dict[int, OrderDrawn]) -> None:
        last = batch[-1]
        times = [r.seconds for r in batch if r.seconds > 0]
        event = StepsCommitted(
            run=self._run,
            first=batch[0].of.step,
            last=last.of.step,
            generation=last.of.generation,
            dead=last.of.dead,
            ranges=last.of.owners,
            slots=self._slots,
            chains=tuple(r.of.chain for r in batch),
            loss=last.loss,
            accumulated=tuple(r.of.step for r in batch if r.of.settled.goes_on),
            computed_again=sum(r.of.computed_again for r in batch),
            compared=sum(r.of.settled.audit.checked for r in batch),
            times=step_time_histogram.count(times),
            seconds=sum(times),
            metrics=dict(itertools.islice(last.of.settled.metrics.items(), _MAX_METRICS)),
            orders=tuple(orders[r.of.step] for r in batch if r.of.step in orders),
        )

        def stored() -> None:
            self.mark_stored(last.of.step)
            self._on_stored()

        self._sink.store(event, stored)


def _can_merge(a: Record, b: Record) -> bool:
    x, y = a.of, b.of
    return (x.generation, x.dead, x.owners, x.step + 1, 0) == (y.generation, y.dead, y.owners, y.step, y.computed_again)
