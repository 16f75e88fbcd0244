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

RECENT = 256
"""The number of messages at the end of each stream from which an abridged read omits nothing."""


@dataclass(frozen=True, slots=True)
class Position:
    """The sequence number up to which one incarnation of a stream has been read."""

    stream: str
    seq: int

    def next_in(self, stream: EventLog) -> int:
        """Return the sequence number at which a reader continues."""
        return self.seq + 1 if stream.name == self.stream else 1


class Backlog:
    """One read of the stored messages that match some subject filters.

    Attributes:
        log_end: The end of the event log, once `find_end` or `read` has returned.
        ledger_end: The same for the sample ledger, if the filters select it.
        is_abridged: Whether `read` may have omitted events.
    """

    def __init__(
        self, event_log: EventLog, ledger: EventLog, filters: Sequence[str], deadline: float
    ) -> None:
        self.log_end = Position(event_log.name, 0)
        self.ledger_end = Position(ledger.name, 0)
        self.is_abridged = False
        self._event_log = event_log
        self._ledger = ledger
        self._filters = filters
        self._record_filters = narrow(filters, [LEDGER_KIND])
        self._deadline = deadline

    async def find_end(self) -> None:
        """Look up the end of both streams.

        In this order, the result includes each record that precedes an event.
        """
        self.log_end = await self._end_of(self._event_log)
        if self._record_filters:
            self.ledger_end = await self._end_of(self._ledger)

    async def _end_of(self, stream: EventLog) -> Position:
        state = await stream.ensure(self._deadline)
        return Position(stream.name, state.last)

    async def read(self, sink: Callable[[StoredMessage], None], *, abridged: bool) -> None:
        """Call `sink` with the messages in order.

        The events are held in memory, but the ledger records are not.

        Raises:
            LogReplaced: If the broker loses its event log meanwhile.
        """
        await self.find_end()
        events = deque(await self._read_events(_first_recent(self.log_end) if abridged else 1))

        def merge(record: StoredMessage) -> None:
            is_current = (self._event_log.name, self._ledger.name) == (
                self.log_end.stream,
                self.ledger_end.stream,
            )
            if (
                is_current
                and record.seq <= self.ledger_end.seq
                and belongs_to(record, self.log_end.stream)
            ):
                while events and precedes(events[0], record):
                    sink(events.popleft())
                sink(record)

        if self.ledger_end.seq:
            first = _first_recent(self.ledger_end) if abridged else 1
            for record in await self._latest_omitted(
                self._ledger, self._record_filters, events, first
            ):
                merge(record)
            with contextlib.suppress(LogReplaced):  # The events are valid without the ledger.
                await self._ledger.read(self._record_filters, merge, self._deadline, from_seq=first)
        if self._event_log.name != self.log_end.stream:
            raise LogReplaced("the broker has lost its event log while it was being read")
        while events:
            sink(events.popleft())

    async def _read_events(self, first_recent: int) -> list[StoredMessage]:
        found: list[StoredMessage] = []
        if first_recent == 1:
            await self._event_log.read(self._filters, found.append, self._deadline)
        else:
            found = await self._read_lasting_events()
            if periodic := narrow(self._filters, PERIODIC_KINDS):
                self.is_abridged |= any(event.seq < first_recent for event in found)
                await self._event_log.read(
                    periodic, found.append, self._deadline, from_seq=first_recent
                )
            standing = narrow(self._filters, STANDING_KINDS)
            found += await self._latest_omitted(self._event_log, standing, found, first_recent)
        return self._in_order(found)

    async def _read_lasting_events(self) -> list[StoredMessage]:
        """Return the events that are not periodic, except for those of settled attempts in restart mode."""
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
        cuts = {
            job: await self._find_cut(_for_job(worlds, job))
            for job in {run.job for run in runs} - ring_jobs
        }
        if not any(cuts.values()):
            return await self._fetch(filters)
        self.is_abridged = True
        found = await self._fetch(without(filters, ATTEMPT_KINDS))
        for job in (*ring_jobs, *cuts):
            cut = cuts.get(job) or Cut(last_settled=1, first_needed=1)
            events = await self._fetch(
                _for_job(narrow(filters, ATTEMPT_KINDS), job), cut.last_settled
            )
            for subject in _for_job(narrow(filters, ["node.ready"]), job):
                events += await self._fetch_spare_announcements(subject, cut)
            found += [
                event for event in events if cut.keeps(event.subject.split(".", 2)[2], event.seq)
            ]
        return found

    async def _fetch_spare_announcements(self, subject: str, cut: Cut) -> list[StoredMessage]:
        found = [
            await self._event_log.next(subject, seq, self._deadline)
            for seq in cut.spare_announcements
        ]
        return [event for event in found if event is not None and event.seq < cut.last_settled]

    async def _find_cut(self, world_filters: Sequence[str]) -> Cut | None:
        """Search a growing part at the end of the event log for the last settled attempt of a job."""
        length = RECENT
        cut = None
        while cut is None and length < self.log_end.seq:
            length *= 8
            cut = find_cut(
                _decode(await self._fetch(world_filters, max(1, self.log_end.seq - length)))
            )
        return cut

    async def _fetch(self, filters: Sequence[str], from_seq: int = 1) -> list[StoredMessage]:
        found: list[StoredMessage] = []
        for group in self._event_log.group_filters(filters):
            await self._event_log.read(group, found.append, self._deadline, from_seq=from_seq)
        return self._in_order(found)

    def _in_order(self, events: Iterable[StoredMessage]) -> list[StoredMessage]:
        return sorted(
            (event for event in events if event.seq <= self.log_end.seq),
            key=lambda event: event.seq,
        )

    async def _latest_omitted(
        self,
        stream: EventLog,
        filters: Sequence[str],
        events: Iterable[StoredMessage],
        first_recent: int,
    ) -> list[StoredMessage]:
        """Return the latest message of each filter and of each job that occurs in `events`, unless it is recent."""
        if first_recent == 1:
            return []
        jobs = {job_and_area(subject)[0] for subject in {event.subject for event in events}}
        found = []
        for subject in {subject for job in jobs for subject in _for_job(filters, job)}:
            latest = await stream.last(subject, self._deadline)
            if latest is None:
                continue
            self.is_abridged = True
            if latest.seq < first_recent:
                found.append(latest)
        return sorted(found, key=lambda message: message.seq)


def _first_recent(end: Position) -> int:
    return max(1, end.seq - RECENT + 1)


def _for_job(filters: Iterable[str], job: str) -> list[str]:
    return [subject.replace("*", job) for subject in filters]


def _decode(events: Iterable[StoredMessage]) -> list[Received]:
    decoded = []
    for event in events:
        with contextlib.suppress(ReknitError):  # The sink reports undecodable events.
            decoded.append(decode_event(event))
    return decoded
