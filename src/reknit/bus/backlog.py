"""Reads the stored events and ledger records as one sequence, which may be abridged.

The broker stores two streams. The *ledger* holds the frequent records of committed steps, and the
*event log* holds all other events. A stream that the broker has lost is created again under a new
name, as a new *incarnation* whose sequence numbers start at 1.

An *abridged* read keeps startup fast in a long job. The last `RECENT_MESSAGES` of each stream are
*recent*, and the read keeps these messages:

    periodic events   These accumulate in a long run, such as `checkpoint.deleted`. Only the recent
                      ones are kept. For the `STANDING_KINDS`, such as `checkpoint.committed`, each
                      job's latest event remains in effect, and is kept regardless of its age.
    ledger records    The recent ones, and each job's latest record.
    lasting events    All other events, except those of *settled* attempts in restart mode: launches
                      of the ranks so long ago that their failures no longer affect a decision. A
                      `Cut` marks where those attempts end.

For example, if a job has a submission and 1,000 ledger records, an abridged read delivers the
submission and the last 256 records.

See docs/design/event-log.md.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from reknit._utils.errors import LogReplaced, ReknitError
from reknit.events import JobSubmitted
from reknit.events.settled_attempts import ATTEMPT_KINDS, Cut, find_cut
from reknit.events.subjects import (
    LEDGER_KIND,
    PERIODIC_KINDS,
    STANDING_KINDS,
    job_and_area,
    narrow,
    without,
)

from .envelope import Received, decode_event
from .event_log import EventLog
from .jetstream import StoredMessage
from .streams import belongs_to, precedes

RECENT_MESSAGES = 256
"""The number of messages at the end of each stream that count as recent."""

_FIRST_SEQ = 1
# This cut precedes all events, so it omits none.
_KEEP_ALL_ATTEMPTS = Cut(last_settled=_FIRST_SEQ, first_needed=_FIRST_SEQ)
# The factor by which each round of the search for a cut extends further into the past.
_SEARCH_GROWTH = 8


class _Selection(NamedTuple):
    """The messages that a part of a read has kept, and whether it may have omitted any."""

    messages: list[StoredMessage]
    is_abridged: bool


@dataclass(frozen=True, slots=True)
class ReadPosition:
    """The sequence number up to which one incarnation of a stream has been read."""

    stream: str
    seq: int

    def next_in(self, stream: EventLog) -> int:
        """Return the sequence number at which a reader continues."""
        return self.seq + 1 if stream.name == self.stream else _FIRST_SEQ

    @property
    def first_recent(self) -> int:
        """The sequence number of the first recent message, if the stream ends here."""
        return max(_FIRST_SEQ, self.seq - RECENT_MESSAGES + 1)

    @property
    def has_old_messages(self) -> bool:
        """Whether a stream that ends here is long enough to be abridged."""
        return self.seq > RECENT_MESSAGES


class Backlog:
    """One read of the stored messages that match some subject filters.

    Create an instance for each read. Call `read` to deliver the stored messages, or `find_end` to
    skip them. A subscription can then continue after `log_end` and `ledger_end` without a gap or a
    duplicate. The instance only borrows the streams, and needs no cleanup.

    Args:
        event_log: The stream of events.
        ledger: The stream of ledger records.
        filters: The NATS subjects to read, in which `*` stands for all jobs.
        deadline: The `time.monotonic()` value until which requests to the broker are retried.

    Attributes:
        log_end: The end of the event log, once `find_end` or `read` has returned.
        ledger_end: The same for the sample ledger, if `selects_records` is true.
        is_abridged: Whether any part of `read` may have omitted events or ledger records.
    """

    def __init__(
        self, event_log: EventLog, ledger: EventLog, filters: Sequence[str], deadline: float
    ) -> None:
        self.log_end = ReadPosition(event_log.name, 0)
        self.ledger_end = ReadPosition(ledger.name, 0)
        self.is_abridged = False
        self._event_log = event_log
        self._ledger = ledger
        self._filters = filters
        self._record_filters = narrow(filters, [LEDGER_KIND])
        self._deadline = deadline

    @property
    def selects_records(self) -> bool:
        """Whether the filters match ledger records."""
        return bool(self._record_filters)

    async def find_end(self) -> None:
        """Look up the end of both streams.

        The ledger's end is read last, so that it covers every record that precedes an event.
        """
        self.log_end = await self._end_of(self._event_log)
        if self.selects_records:
            self.ledger_end = await self._end_of(self._ledger)

    async def _end_of(self, stream: EventLog) -> ReadPosition:
        state = await stream.ensure(self._deadline)
        return ReadPosition(stream.name, state.last_seq)

    async def read(self, sink: Callable[[StoredMessage], None], *, abridged: bool) -> None:
        """Call `sink` with the messages in order.

        The events are held in memory, but the ledger records are not. If the broker loses only its
        ledger meanwhile, the remaining records are omitted without an error.

        Raises:
            LogReplaced: If the broker loses its event log meanwhile. `sink` may already have
                received some messages.
        """
        await self.find_end()
        if abridged and self.log_end.has_old_messages:
            selection = await self._read_abridged_events()
        else:
            selection = await self._read_all_events()
        undelivered_events = deque(_in_order(selection.messages, self.log_end))
        old_records = await self._read_old_records(undelivered_events, abridged=abridged)
        self.is_abridged = selection.is_abridged or old_records.is_abridged

        def deliver_through(record: StoredMessage) -> None:
            """Deliver the events that precede a ledger record, and then the record."""
            if not self._includes(record):
                return
            while undelivered_events and precedes(undelivered_events[0], record):
                sink(undelivered_events.popleft())
            sink(record)

        for record in old_records.messages:
            deliver_through(record)
        await self._stream_records(deliver_through, abridged=abridged)

        if self._event_log.name != self.log_end.stream:
            raise LogReplaced("the broker has lost its event log while it was being read")
        while undelivered_events:
            sink(undelivered_events.popleft())

    async def _read_old_records(
        self, events: Iterable[StoredMessage], *, abridged: bool
    ) -> _Selection:
        """Return the latest record of each job in `events`, if `_stream_records` skips it."""
        if not (abridged and self.ledger_end.has_old_messages):
            return _Selection([], is_abridged=False)
        return await self._latest_if_old(
            self._ledger, self._record_filters, _jobs_of(events), self.ledger_end.first_recent
        )

    async def _stream_records(
        self, sink: Callable[[StoredMessage], None], *, abridged: bool
    ) -> None:
        """Call `sink` with all ledger records, or in an abridged read with the recent records."""
        if not self.selects_records or self.ledger_end.seq < _FIRST_SEQ:
            return
        first = self.ledger_end.first_recent if abridged else _FIRST_SEQ
        with contextlib.suppress(LogReplaced):  # The events are valid without the ledger.
            await self._ledger.read(self._record_filters, sink, self._deadline, from_seq=first)

    def _includes(self, record: StoredMessage) -> bool:
        """Return whether a record is within the incarnations and bounds of this read."""
        if self._event_log.name != self.log_end.stream:
            return False
        if self._ledger.name != self.ledger_end.stream:
            return False
        return record.seq <= self.ledger_end.seq and belongs_to(record, self.log_end.stream)

    async def _read_all_events(self) -> _Selection:
        events: list[StoredMessage] = []
        await self._event_log.read(self._filters, events.append, self._deadline)
        return _Selection(events, is_abridged=False)

    async def _read_abridged_events(self) -> _Selection:
        """Return the lasting, recent and standing events, in no particular order."""
        first_recent = self.log_end.first_recent
        reader = _LastingEventReader(self._event_log, self.log_end, self._deadline)
        events, is_abridged = await reader.read(without(self._filters, PERIODIC_KINDS))
        if periodic := narrow(self._filters, PERIODIC_KINDS):
            # Only a job that has old events can have old periodic events.
            is_abridged |= any(event.seq < first_recent for event in events)
            await self._event_log.read(
                periodic, events.append, self._deadline, from_seq=first_recent
            )
        standing = narrow(self._filters, STANDING_KINDS)
        old = await self._latest_if_old(self._event_log, standing, _jobs_of(events), first_recent)
        return _Selection(events + old.messages, is_abridged or old.is_abridged)

    async def _latest_if_old(
        self, stream: EventLog, filters: Sequence[str], jobs: Iterable[str], first_recent: int
    ) -> _Selection:
        """Return the latest message per filter and job, if it precedes `first_recent`."""
        job_filters = {subject for job in jobs for subject in _for_job(filters, job)}
        replies = [await stream.last(subject, self._deadline) for subject in job_filters]
        latest = [message for message in replies if message is not None]
        old = [message for message in latest if message.seq < first_recent]
        old.sort(key=lambda message: message.seq)
        # Even if the latest message is recent, it may have old predecessors that the read omits.
        return _Selection(old, is_abridged=bool(latest))


class _LastingEventReader:
    """Reads non-periodic events up to `log_end`, and skips the settled attempts of each job."""

    def __init__(self, event_log: EventLog, log_end: ReadPosition, deadline: float) -> None:
        self._event_log = event_log
        self._log_end = log_end
        self._deadline = deadline

    async def read(self, filters: Sequence[str]) -> _Selection:
        """Return the events that match `filters`, in no particular order."""
        worlds = narrow(filters, ["world.changed"])
        submissions = narrow(filters, ["job.submitted"])
        if not (worlds and submissions):  # A cut is derived from these events.
            return _Selection(await self._fetch(filters), is_abridged=False)

        runs = _decode(await self._fetch(submissions))
        ring_jobs = {
            run.job
            for run in runs
            if isinstance(run.event, JobSubmitted) and run.event.mode == "ring"
        }
        # Only restart mode has settled attempts, so a job with any run in ring mode gets no cut.
        restart_jobs = {run.job for run in runs} - ring_jobs
        cuts = {job: await self._find_cut(_for_job(worlds, job)) for job in restart_jobs}
        if not any(cuts.values()):
            return _Selection(await self._fetch(filters), is_abridged=False)

        events = await self._fetch(without(filters, ATTEMPT_KINDS))
        for job in (*ring_jobs, *cuts):
            events += await self._fetch_attempts(filters, job, cuts.get(job) or _KEEP_ALL_ATTEMPTS)
        return _Selection(events, is_abridged=True)

    async def _fetch_attempts(
        self, filters: Sequence[str], job: str, cut: Cut
    ) -> list[StoredMessage]:
        """Return the events of a job's attempts that `cut` keeps.

        These start at `cut.first_needed`. Nodes announce their processes one attempt in advance, so
        the events about idle processes start earlier, at `cut.last_settled`.
        """
        attempt_filters = _for_job(narrow(filters, ATTEMPT_KINDS), job)
        events = await self._fetch(attempt_filters, cut.last_settled)
        for subject in _for_job(narrow(filters, ["node.ready"]), job):
            events += await self._fetch_spare_announcements(subject, cut)
        return [event for event in events if cut.keeps(_kind(event), event.seq)]

    async def _fetch_spare_announcements(self, subject: str, cut: Cut) -> list[StoredMessage]:
        """Return the `node.ready` events of the spares that have been waiting since before `cut`.

        A spare may have announced its idle processes days ago. Without that event, the reader would
        not know that the node is available.
        """
        events = [
            await self._event_log.next(subject, seq, self._deadline)
            for seq in cut.spare_announcements
        ]
        return [event for event in events if event is not None and event.seq < cut.last_settled]

    async def _find_cut(self, world_filters: Sequence[str]) -> Cut | None:
        """Search backward from the end of the event log for a job's last settled attempt."""
        length = RECENT_MESSAGES
        cut = None
        while cut is None and length < self._log_end.seq:
            length *= _SEARCH_GROWTH
            worlds = await self._fetch(world_filters, max(_FIRST_SEQ, self._log_end.seq - length))
            cut = find_cut(_decode(worlds))
        return cut

    async def _fetch(
        self, filters: Sequence[str], from_seq: int = _FIRST_SEQ
    ) -> list[StoredMessage]:
        events: list[StoredMessage] = []
        for group in self._event_log.group_filters(filters):
            await self._event_log.read(group, events.append, self._deadline, from_seq=from_seq)
        return _in_order(events, self._log_end)


def _in_order(events: Iterable[StoredMessage], end: ReadPosition) -> list[StoredMessage]:
    """Sort events, and drop those that were stored after `end`."""
    included = [event for event in events if event.seq <= end.seq]
    return sorted(included, key=lambda event: event.seq)


def _jobs_of(events: Iterable[StoredMessage]) -> set[str]:
    subjects = {event.subject for event in events}
    return {job for job, _area in map(job_and_area, subjects)}


def _kind(event: StoredMessage) -> str:
    _root, _job, kind = event.subject.split(".", 2)
    return kind


def _for_job(filters: Iterable[str], job: str) -> list[str]:
    return [subject.replace("*", job) for subject in filters]


def _decode(events: Iterable[StoredMessage]) -> list[Received]:
    decoded = []
    for event in events:
        with contextlib.suppress(ReknitError):  # The sink reports undecodable events.
            decoded.append(decode_event(event))
    return decoded
