"""Reads the stored events and ledger records as one sequence, which may be abridged.

See docs/design/event-log.md.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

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
"""The number of messages at the end of each stream from which an abridged read omits nothing."""


@dataclass(frozen=True, slots=True)
class StreamPosition:
    """The sequence number up to which one incarnation of a stream has been read."""

    stream: str
    seq: int

    def next_in(self, stream: EventLog) -> int:
        """Return the sequence number at which a reader continues."""
        return self.seq + 1 if stream.name == self.stream else 1


class Backlog:
    """One read of the stored messages that match some subject filters.

    An abridged read keeps startup fast in a long job. It omits old periodic events, old ledger
    records and the settled attempts of restart mode. Each job keeps its latest ledger record and
    its latest event of each of the `STANDING_KINDS`, regardless of their age.

    Attributes:
        log_end: The end of the event log, once `find_end` or `read` has returned.
        ledger_end: The end of the sample ledger. Its `seq` stays 0 unless the filters select it.
        is_abridged: Whether `read` may have omitted events.
    """

    def __init__(
        self, event_log: EventLog, ledger: EventLog, filters: Sequence[str], deadline: float
    ) -> None:
        self.log_end = StreamPosition(event_log.name, 0)
        self.ledger_end = StreamPosition(ledger.name, 0)
        self.is_abridged = False
        self._event_log = event_log
        self._ledger = ledger
        self._filters = filters
        self._record_filters = narrow(filters, [LEDGER_KIND])
        self._deadline = deadline

    async def find_end(self) -> None:
        """Look up the end of both streams.

        The ledger's end is read last, so that it covers every record that precedes an event.
        """
        self.log_end = await self._end_of(self._event_log)
        if self._record_filters:
            self.ledger_end = await self._end_of(self._ledger)

    async def _end_of(self, stream: EventLog) -> StreamPosition:
        state = await stream.ensure(self._deadline)
        return StreamPosition(stream.name, state.last_seq)

    async def read(self, sink: Callable[[StoredMessage], None], *, abridged: bool) -> None:
        """Call `sink` with the messages in order.

        The events are held in memory, but the ledger records are not.

        Raises:
            LogReplaced: If the broker loses its event log meanwhile.
        """
        await self.find_end()
        first_event = _first_recent(self.log_end) if abridged else 1
        events = deque(await self._read_events(first_event))

        def merge(record: StoredMessage) -> None:
            if not self._includes(record):
                return
            while events and precedes(events[0], record):
                sink(events.popleft())
            sink(record)

        if self.ledger_end.seq:
            first = _first_recent(self.ledger_end) if abridged else 1
            omitted = await self._latest_omitted(self._ledger, self._record_filters, events, first)
            for record in omitted:
                merge(record)
            with contextlib.suppress(LogReplaced):  # The events are valid without the ledger.
                await self._ledger.read(self._record_filters, merge, self._deadline, from_seq=first)

        if self._event_log.name != self.log_end.stream:
            raise LogReplaced("the broker has lost its event log while it was being read")
        while events:
            sink(events.popleft())

    def _includes(self, record: StoredMessage) -> bool:
        """Return whether a record is within the incarnations and bounds of this read."""
        if self._event_log.name != self.log_end.stream:
            return False
        if self._ledger.name != self.ledger_end.stream:
            return False
        return record.seq <= self.ledger_end.seq and belongs_to(record, self.log_end.stream)

    async def _read_events(self, first_recent: int) -> list[StoredMessage]:
        """Return the events in order, abridged unless `first_recent` is the start of the log."""
        events: list[StoredMessage] = []
        if first_recent == 1:
            await self._event_log.read(self._filters, events.append, self._deadline)
        else:
            events = await self._read_lasting_events()
            if periodic := narrow(self._filters, PERIODIC_KINDS):
                self.is_abridged |= any(event.seq < first_recent for event in events)
                await self._event_log.read(
                    periodic, events.append, self._deadline, from_seq=first_recent
                )
            standing = narrow(self._filters, STANDING_KINDS)
            events += await self._latest_omitted(self._event_log, standing, events, first_recent)
        return self._in_order(events)

    async def _read_lasting_events(self) -> list[StoredMessage]:
        """Return the non-periodic events, except those of settled attempts in restart mode."""
        filters = without(self._filters, PERIODIC_KINDS)
        worlds = narrow(filters, ["world.changed"])
        submissions = narrow(filters, ["job.submitted"])
        if not (worlds and submissions):
            return await self._fetch(filters)

        runs = _decode(await self._fetch(submissions))
        ring_jobs = {
            run.job
            for run in runs
            if isinstance(run.event, JobSubmitted) and run.event.mode == "ring"
        }
        restart_jobs = {run.job for run in runs} - ring_jobs
        cuts = {job: await self._find_cut(_for_job(worlds, job)) for job in restart_jobs}
        if not any(cuts.values()):
            return await self._fetch(filters)

        self.is_abridged = True
        events = await self._fetch(without(filters, ATTEMPT_KINDS))
        for job in (*ring_jobs, *cuts):
            cut = cuts.get(job)
            if cut is None:
                cut = Cut(last_settled=1, first_needed=1)  # Omits nothing.
            events += await self._fetch_attempts(filters, job, cut)
        return events

    async def _fetch_attempts(
        self, filters: Sequence[str], job: str, cut: Cut
    ) -> list[StoredMessage]:
        """Return the events of a job's attempts that `cut` keeps."""
        attempt_filters = _for_job(narrow(filters, ATTEMPT_KINDS), job)
        events = await self._fetch(attempt_filters, cut.last_settled)
        for subject in _for_job(narrow(filters, ["node.ready"]), job):
            events += await self._fetch_spare_announcements(subject, cut)
        return [event for event in events if cut.keeps(_kind(event), event.seq)]

    async def _fetch_spare_announcements(self, subject: str, cut: Cut) -> list[StoredMessage]:
        """Return the `node.ready` events from before the cut that `cut` still needs."""
        events = [
            await self._event_log.next(subject, seq, self._deadline)
            for seq in cut.spare_announcements
        ]
        return [event for event in events if event is not None and event.seq < cut.last_settled]

    async def _find_cut(self, world_filters: Sequence[str]) -> Cut | None:
        """Search backward from the end of the event log for a job's last settled attempt."""
        length = RECENT_MESSAGES
        cut = None
        while cut is None and length < self.log_end.seq:
            length *= 8
            worlds = await self._fetch(world_filters, max(1, self.log_end.seq - length))
            cut = find_cut(_decode(worlds))
        return cut

    async def _fetch(self, filters: Sequence[str], from_seq: int = 1) -> list[StoredMessage]:
        events: list[StoredMessage] = []
        for group in self._event_log.group_filters(filters):
            await self._event_log.read(group, events.append, self._deadline, from_seq=from_seq)
        return self._in_order(events)

    def _in_order(self, events: Iterable[StoredMessage]) -> list[StoredMessage]:
        included = [event for event in events if event.seq <= self.log_end.seq]
        return sorted(included, key=lambda event: event.seq)

    async def _latest_omitted(
        self,
        stream: EventLog,
        filters: Sequence[str],
        events: Iterable[StoredMessage],
        first_recent: int,
    ) -> list[StoredMessage]:
        """Return the latest message per filter and per job in `events`, unless it is recent.

        This also sets `is_abridged` if any message matches, because earlier ones may be skipped.
        """
        if first_recent == 1:
            return []

        job_filters: set[str] = set()
        for subject in {event.subject for event in events}:
            job, _area = job_and_area(subject)
            job_filters.update(_for_job(filters, job))

        omitted = []
        for subject in job_filters:
            latest = await stream.last(subject, self._deadline)
            if latest is None:
                continue
            self.is_abridged = True
            if latest.seq < first_recent:
                omitted.append(latest)
        return sorted(omitted, key=lambda message: message.seq)


def _first_recent(end: StreamPosition) -> int:
    return max(1, end.seq - RECENT_MESSAGES + 1)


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
