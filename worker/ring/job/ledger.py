"""Keeps the records of committed steps until the event log has stored them.

Every worker keeps them, but only the first owner publishes them. If it fails, its successor
publishes them again, so delivery is at least once.
"""

from __future__ import annotations

import itertools
import math
import queue
import threading
import time
from typing import TYPE_CHECKING

import msgspec

from reknit._utils import log, msgpack_codec
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, Unauthorized
from reknit.events import OrderDrawn, SlotNotFinite, StepNotFinite, StepsCommitted
from reknit.job.sampling import step_time_histogram
from reknit.job.sampling.micro_batch_assignment import covers
from reknit.worker.process.metrics import recorder
from reknit.worker.ring.agreement import COUNTED, Commit, ordered_means, owner_of_each_slot

if TYPE_CHECKING:
    from .job import Job
    from .membership import Membership

_FLUSH_INTERVAL = 1.0  # This is also the shortest interval between reports of consecutive NaNs.
_PUBLISH_TIMEOUT = 30.0
_CLOSE_TIMEOUT = 2.0
_FINAL_TIMEOUT = 120.0
_OFFLINE_GRACE_FRACTION = 0.1  # How much of its grace period a worker waits for the broker.
_POLL_INTERVAL = 0.005
# The broker would never accept an event above its message limit, and later ones would wait for it.
_MAX_STEPS_PER_EVENT = 1000
_MAX_METRICS = 32  # The monitor keeps a curve of each metric for the whole run.

_log = log.get("ledger")


class _Record(msgspec.Struct):
    commit: Commit
    loss: float | None
    seconds: float  # Since the previous commit of the same generation, or 0.
    order: OrderDrawn | None
    committed_at: float | None  # On the monotonic clock, which another worker does not share.


class Ledger:
    """The unstored records. Only `last_stored_step` is changed by the publishing thread.

    Attributes:
        order: A custom sampler's new order, which the next record includes.
    """

    def __init__(self, job: Job, slots: int) -> None:
        self.last_stored_step = -1
        self.order: OrderDrawn | None = None
        self._job = job
        self._slots = slots
        self._records: list[_Record] = []
        self._last_sent_step = -1
        self._has_gap = False  # Some step has not covered each slot exactly once.
        self._flushed_at = time.monotonic()
        self._committed_at = 0.0
        self._previous: Commit | None = None
        self._nonfinite_steps = 0
        self._nonfinite_reported_at = -math.inf

        # After a rewind, a step's number denotes another record, so acknowledgments carry a count.
        self._rewinds = 0
        self._lock = threading.Lock()
        self._outbox = queue.SimpleQueue[tuple[StepsCommitted, int] | None]()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._publish_all, name="ledger", daemon=True)
        self._thread.start()

    def add(self, commit: Commit, loss: float | None) -> None:
        """Keep the record of a step, and publish the records if that is due."""
        now = time.monotonic()
        previous = self._previous
        seconds = 0.0
        if previous is not None and previous.generation == commit.generation:
            seconds = now - self._committed_at
        if previous is None or previous.owners != commit.owners:
            self._has_gap |= not covers(commit.owners, self._slots)
        self._previous = commit
        self._committed_at = now
        self._records.append(_Record(commit, loss, seconds, self.order, now))
        self.order = None

        self._mark_stored(commit.proposal.ledger_stored, self._rewinds)
        if self._records[0].commit.step <= self.last_stored_step:
            self._records = self._after(self.last_stored_step)
        if commit.owners[0].worker == self._job.worker:
            self._report_nonfinite(commit, loss, now)
            if commit.checkpoint or commit.released or now - self._flushed_at >= _FLUSH_INTERVAL:
                self.flush()

    def _after(self, step: int) -> list[_Record]:
        return [record for record in self._records if record.commit.step > step]

    def _mark_stored(self, step: int, rewinds: int) -> None:
        with self._lock:
            if rewinds == self._rewinds:
                self.last_stored_step = max(self.last_stored_step, step)

    def mark_unsent(self) -> None:
        """Include all unstored records in the next flush."""
        self._last_sent_step = -1

    def rewind(self, step: int) -> None:
        """Forget the steps from `step` on, because the run resumes from an earlier state."""
        with self._lock:
            self._rewinds += 1
            self.last_stored_step = min(self.last_stored_step, step - 1)
        self._records = [record for record in self._records if record.commit.step < step]
        self._previous = None
        self.mark_unsent()

    def export(self) -> bytes:
        """Serialize the records, so that they can accompany a copy of the state."""
        return msgpack_codec.encode((self.last_stored_step, self._records))

    def merge(self, exported: bytes) -> None:
        """Replace the records with those that accompany a state."""
        self.rewind(0)
        kind = tuple[int, list[_Record]]
        self.last_stored_step, self._records = msgpack_codec.decode(exported, kind)
        for record in self._records:
            record.committed_at = None

    def covers(self, first: int, end: int) -> bool:
        """Return whether each step from `first` until `end` has a valid record."""
        known = {record.commit.step for record in self._records}
        unstored = range(max(first, self.last_stored_step + 1), end)
        return not self._has_gap and known.issuperset(unstored)

    def flush(self) -> None:
        """Publish the unsent records. Steps with the same assignment share an event."""

        def event_of(record: _Record) -> tuple[object, ...]:
            commit = record.commit
            return commit.generation, commit.owners, commit.step // _MAX_STEPS_PER_EVENT

        self._flushed_at = time.monotonic()
        unsent = self._after(max(self._last_sent_step, self.last_stored_step))
        for _, group in itertools.groupby(unsent, event_of):
            records = list(group)
            commits = [record.commit for record in records]
            last = commits[-1]
            times = [record.seconds for record in records if record.seconds]
            means = ordered_means([last.proposal.metrics])
            means.pop(COUNTED, None)
            committed_at = records[-1].committed_at
            event = StepsCommitted(
                run=self._job.context.run,
                first=commits[0].step,
                last=last.step,
                generation=last.generation,
                ranges=last.owners,
                slots=self._slots,
                chains=tuple(commit.chain for commit in commits),
                loss=records[-1].loss,
                accumulated=tuple(commit.step for commit in commits if commit.accumulates),
                computed_again=sum(commit.computed_again for commit in commits),
                compared=sum(commit.compared for commit in commits),
                times=step_time_histogram.count(times),
                seconds=sum(times),
                age=0.0 if committed_at is None else self._flushed_at - committed_at,
                metrics=recorder.take_new() | dict(itertools.islice(means.items(), _MAX_METRICS)),
                orders=tuple(record.order for record in records if record.order is not None),
            )
            self._outbox.put((event, self._rewinds))
            self._last_sent_step = last.step

    def wait_until_stored(self, membership: Membership) -> None:
        """Wait for the last records of the run, until a timeout or the end of the ring."""
        job = self._job
        while self.last_stored_step < self._last_sent_step:
            membership.check()
            timeout = _FINAL_TIMEOUT
            if membership.leave_reason and job.is_offline:
                timeout = min(timeout, _OFFLINE_GRACE_FRACTION * job.context.grace)
            if time.monotonic() - self._flushed_at >= timeout:
                return
            time.sleep(_POLL_INTERVAL)

    def close(self) -> None:
        """Stop publishing. Other workers publish any remaining records."""
        self._outbox.put(None)
        self._thread.join(_CLOSE_TIMEOUT)
        self._closed.set()

    def _publish_all(self) -> None:
        """Retry each event until it is stored, because an acknowledgment covers earlier steps."""
        job = self._job
        while (item := self._outbox.get()) is not None:
            event, rewinds = item
            steps = f"{event.first}-{event.last}"
            key = f"ledger/{event.run}/{steps}/{event.generation}/{job.worker}"
            has_warned = False
            while not self._closed.is_set():
                try:
                    if job.bus is not None:
                        job.bus.publish(job.context.job, event, id=key, timeout=_PUBLISH_TIMEOUT)
                except ReknitError as error:
                    is_outage = isinstance(error, ControlPlaneUnreachable)
                    if not has_warned and (isinstance(error, Unauthorized) or not is_outage):
                        message = "the broker rejected a ledger record; retrying"
                        _log.warning(message, steps=steps, reason=str(error))
                        has_warned = True
                    self._closed.wait(_FLUSH_INTERVAL)
                else:
                    self._mark_stored(event.last, rewinds)
                    break

    def _report_nonfinite(self, commit: Commit, loss: float | None, now: float) -> None:
        """Publish the samples that have caused NaN or Inf."""
        if not commit.proposal.nonfinite:
            self._nonfinite_reported_at = -math.inf
            self._nonfinite_steps = 0
            return
        self._nonfinite_steps += 1
        if now - self._nonfinite_reported_at < _FLUSH_INTERVAL:
            return
        owners = owner_of_each_slot(commit.owners)
        event = StepNotFinite(
            run=self._job.context.run,
            step=commit.step,
            generation=commit.generation,
            slots=tuple(
                SlotNotFinite(slot=slot, worker=owners[slot], samples=samples)
                for slot, samples in commit.proposal.nonfinite
            ),
            loss=loss,
            steps=self._nonfinite_steps,
        )
        self._job.post(event)
        self._nonfinite_reported_at = now
        self._nonfinite_steps = 0
