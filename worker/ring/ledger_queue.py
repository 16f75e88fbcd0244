"""Ledger records on their way to the log: all workers keep those not known to be stored, the owner of slot 0 publishes.

If it dies, the next owner of slot 0 publishes again from the last step that the ring knows to be stored: a record may
appear twice in the log, never not at all. So it is with the order that a sampler has drawn for an epoch.
"""

from __future__ import annotations

import itertools
import threading
import time

import msgspec

from reknit.events import OrderDrawn, StepsCommitted
from reknit.runtime import msgpack_codec
from reknit.sampling import step_time_histogram
from reknit.worker.collective.resend_result import Committed

from .thread_exchange import Exchange

_EVERY = 1.0
_AT_MOST = 500
_METRICS = 32  # names of a step that go to the log, for the monitor's curves; it keeps them for the whole run


class Record(msgspec.Struct, frozen=True):
    """One committed step and its global mean loss."""

    of: Committed
    loss: float | None
    seconds: float = 0.0  # since the step before was committed in the same world, 0: not known


class Pending:
    """Records of committed steps that are not known to be in the log; whoever waits for `shared` hears of changes."""

    def __init__(self, shared: Exchange) -> None:
        self.stored = -1
        self._shared = shared
        self._records: list[Record] = []
        self._orders: dict[int, OrderDrawn] = {}  # by the step whose record they go with
        self._sent = -1
        self._last = time.monotonic()
        self._before: tuple[int, int, float] | None = None
        """Step, generation and time of the commit before."""
        self._lock = threading.Lock()

    def add(self, record: Record, *, publish: bool) -> None:
        """Keep a record; the owner of slot 0 says `publish` and sends what is due."""
        now, of = time.monotonic(), record.of
        before, self._before = self._before, (of.step, of.generation, now)
        if before is not None and before[:2] == (of.step - 1, of.generation):
            record = Record(of, record.loss, now - before[2])
        with self._lock:
            self._records.append(record)
        if publish and (now - self._last >= _EVERY or len(self._records) >= _AT_MOST):
            self.flush()

    def drew(self, step: int, order: OrderDrawn) -> None:
        """A step begins, the first one here of an epoch with this order."""
        with self._lock:
            self._orders[step] = order

    def known(self, stored: int) -> None:
        """The ring knows that records up to `stored` are in the log."""
        with self._lock:
            if stored > self.stored:
                self.stored = stored
                self._records = [r for r in self._records if r.of.step > stored]
                self._orders = {step: order for step, order in self._orders.items() if step > stored}

    def rewind(self, step: int) -> None:
        """Records of `step` and later are void: the run goes on from an older state."""
        with self._lock:
            self._records = [r for r in self._records if r.of.step < step]
            self._sent = min(self._sent, step - 1)
            self.stored = min(self.stored, step - 1)

    def resend(self) -> None:
        """A new ring: what the owner before may or may not have stored is sent again."""
        with self._lock:
            self._sent = self.stored

    def export(self) -> bytes:
        """What a learner must know: the records that are not known to be stored."""
        with self._lock:
            records = [[msgpack_codec.encode(r.of), r.loss] for r in self._records]
            orders = [[step, msgpack_codec.encode(order)] for step, order in self._orders.items()]
            return msgpack_codec.pack([self.stored, records, *orders])

    def take_over(self, exported: bytes) -> None:
        """Take over the records of the member whose state was received."""
        stored, records, *orders = msgpack_codec.unpack(exported)
        taken = [Record(msgpack_codec.decode(of, Committed), loss) for of, loss in records]
        with self._lock:
            self._orders |= {step: msgpack_codec.decode(order, OrderDrawn) for step, order in orders}
            newer = [r for r in self._records if not taken or r.of.step > taken[-1].of.step]
            self.stored = max(self.stored, int(stored))
            self._records = [r for r in (*taken, *newer) if r.of.step > self.stored]

    def flush(self) -> None:
        """Send all records not sent yet, equal owners in one event."""
        with self._lock:
            due = [r for r in self._records if r.of.step > self._sent]
            if due:
                self._sent = due[-1].of.step
            self._last = time.monotonic()
            orders = dict(self._orders)
        batch: list[Record] = []
        for record in due:
            if batch and not _joins(batch[-1], record):
                self._publish(batch, orders)
                batch = []
            batch.append(record)
        if batch:
            self._publish(batch, orders)

    @property
    def empty(self) -> bool:
        """True if every record is known to be stored."""
        with self._lock:
            return not self._records

    def _publish(self, batch: list[Record], orders: dict[int, OrderDrawn]) -> None:
        last = batch[-1]
        times = [r.seconds for r in batch if r.seconds > 0]
        event = StepsCommitted(
            run=self._shared.context.run,
            first=batch[0].of.step,
            last=last.of.step,
            generation=last.of.generation,
            dead=last.of.dead,
            ranges=last.of.owners,
            slots=self._shared.slots,
            chains=tuple(r.of.chain for r in batch),
            loss=last.loss,
            accumulated=tuple(r.of.step for r in batch if r.of.settled.goes_on),
            computed_again=sum(r.of.computed_again for r in batch),
            compared=sum(r.of.settled.audit.checked for r in batch),
            times=step_time_histogram.count(times),
            seconds=sum(times),
            metrics=dict(itertools.islice(last.of.settled.metrics.items(), _METRICS)),
            orders=tuple(orders[r.of.step] for r in batch if r.of.step in orders),
        )

        def stored() -> None:
            self.known(last.of.step)
            self._shared.notify()

        self._shared.outlet.store(event, stored)


def _joins(a: Record, b: Record) -> bool:
    x, y = a.of, b.of
    return (x.generation, x.dead, x.owners, x.step + 1, 0) == (y.generation, y.dead, y.owners, y.step, y.computed_again)
