"""Reads the stored events and ledger records as one sequence, which may be abridged.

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
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

from reknit._utils.errors import LogReplaced, ReknitError
from reknit.events import JobSubmitted
from reknit.events.subjects import LEDGER_KIND, PERIODIC_KINDS, STANDING_KINDS, narrow, without
from reknit.events.subscriptions import ATTEMPT_KINDS, Cut, find_cut

from .envelope import Received, Sink, StoredMessage, belongs_to, decode_event, precedes
from .streams import Stream

RECENT_MESSAGES = 256
_KEEP_ALL_ATTEMPTS = Cut(last_settled=1, first_needed=1)
_SEARCH_GROWTH = 8  # The factor by which each round extends the search for a cut into the past.


class Extent:
    """The messages that match some filters in one incarnation of a stream, up to `end`."""

    def __init__(self, stream: Stream, filters: Sequence[str]) -> None:
        self.stream = stream
        self.filters = filters
        self.name = stream.name
        self.end = 0

    @property
    def is_lost(self) -> bool:
        """Whether the stream has a new incarnation."""
        return self.name != self.stream.name

    @property
    def first_recent(self) -> int:
        """The sequence number of the first recent message."""
        return max(1, self.end - RECENT_MESSAGES + 1)


class Backlog:
    """One read of the stored messages that match some filters, in which `*` stands for all jobs.

    After `read` has delivered the messages, or `find_end` has skipped them, a subscription can
    continue after `events` and `records` without a gap or a duplicate.
    """

    def __init__(
        self, event_log: Stream, ledger: Stream, filters: Sequence[str], deadline: float
    ) -> None:
        self.events = Extent(event_log, filters)
        self.records = Extent(ledger, narrow(filters, [LEDGER_KIND]))
        self.is_abridged = False  # Whether `read` may have omitted a message.
        self._deadline = deadline

    async def find_end(self) -> None:
        """Look up the end of both streams."""
        # The ledger is last, so that its end covers every record that precedes an event.
        for extent in (self.events, self.records):
            if extent.filters:
                extent.end = await extent.stream.find_end(self._deadline)
                extent.name = extent.stream.name

    async def read(self, sink: Sink, *, abridged: bool) -> None:
        """Call `sink` with the messages in order. Only the events are held in memory.

        Raises:
            LogReplaced: If the broker loses its event log meanwhile. `sink` may already have
                received some messages.
        """
        await self.find_end()
        events, records = self.events, self.records
        if abridged and events.first_recent > 1:
            undelivered = deque(sorted(await self._abridged_events()))
        else:
            undelivered = deque(await self._fetch(events.filters))

        def deliver_through(record: StoredMessage) -> None:
            if events.is_lost or records.is_lost or record.seq > records.end:
                return
            if belongs_to(record, events.name):
                while undelivered and precedes(undelivered[0], record):
                    sink(undelivered.popleft())
                sink(record)

        first_record = records.first_recent if abridged else 1
        if first_record > 1:
            for record in await self._latest_if_old(records, [LEDGER_KIND], undelivered):
                deliver_through(record)
        if records.end:
            with suppress(LogReplaced):  # The events are valid without the ledger.
                await records.stream.read(
                    records.filters, deliver_through, self._deadline, first_record
                )
        if events.is_lost:
            raise LogReplaced("the broker has lost its event log while it was being read")
        while undelivered:
            sink(undelivered.popleft())

    async def _abridged_events(self) -> list[StoredMessage]:
        first_recent = self.events.first_recent
        events = await self._lasting_events(without(self.events.filters, PERIODIC_KINDS))
        if periodic := narrow(self.events.filters, PERIODIC_KINDS):
            # Only a job that has old events can have old periodic events.
            self.is_abridged |= any(event.seq < first_recent for event in events)
            events += await self._fetch(periodic, first_recent)
        return events + await self._latest_if_old(self.events, STANDING_KINDS, events)

    async def _latest_if_old(
        self, extent: Extent, kinds: Sequence[str], events: Iterable[StoredMessage]
    ) -> list[StoredMessage]:
        """Return the latest message of each kind for each job in `events`, unless it is recent."""
        old = []
        for job in {event.subject.split(".")[1] for event in events}:
            for subject in _select(extent.filters, job, kinds):
                if latest := await extent.stream.get(subject, self._deadline):
                    self.is_abridged = True  # Even a recent message may have old predecessors.
                    if latest.seq < extent.first_recent:
                        old.append(latest)
        return sorted(old)

    async def _lasting_events(self, filters: Sequence[str]) -> list[StoredMessage]:
        cuts: dict[str, Cut | None] = {}
        if narrow(filters, ["world.changed"]):
            for run in decodable(await self._fetch_sparse(narrow(filters, ["job.submitted"]))):
                if isinstance(run.event, JobSubmitted) and run.event.mode == "ring":
                    cuts[run.job] = None  # Only restart mode has settled attempts.
                elif run.job not in cuts:
                    cuts[run.job] = await self._find_cut(
                        _select(filters, run.job, ["world.changed"])
                    )
        if not any(cuts.values()):
            return await self._fetch_sparse(filters)

        self.is_abridged = True
        events = await self._fetch_sparse(without(filters, ATTEMPT_KINDS))
        for job, cut in cuts.items():
            events += await self._attempt_events(filters, job, cut or _KEEP_ALL_ATTEMPTS)
        return events

    async def _find_cut(self, world_filters: Sequence[str]) -> Cut | None:
        """Search backward from the end of the event log for a job's last settled attempt."""
        length = RECENT_MESSAGES
        while length < self.events.end:
            length *= _SEARCH_GROWTH
            worlds = await self._fetch(world_filters, max(1, self.events.end - length))
            if cut := find_cut(decodable(worlds)):
                return cut
        return None

    async def _attempt_events(
        self, filters: Sequence[str], job: str, cut: Cut
    ) -> list[StoredMessage]:
        # Nodes announce their idle processes one attempt in advance, and a spare may have done so
        # days ago. Without that event, the reader would not know that the node is available.
        events = await self._fetch_sparse(_select(filters, job, ATTEMPT_KINDS), cut.last_settled)
        for subject in _select(filters, job, ["node.ready"]):
            for seq in cut.spare_announcements:
                ready = await self.events.stream.get(subject, self._deadline, seq)
                if ready and ready.seq < cut.last_settled:
                    events.append(ready)
        return [event for event in events if cut.keeps(event.subject.split(".", 2)[2], event.seq)]

    async def _fetch_sparse(self, filters: Sequence[str], from_seq: int = 1) -> list[StoredMessage]:
        """Fetch a small part of the log, in no particular order."""
        if self.events.stream.connection.is_restricted:
            # With several filters, the broker would send all events of the job.
            return [event for one in filters for event in await self._fetch([one], from_seq)]
        return await self._fetch(filters, from_seq)

    async def _fetch(self, filters: Sequence[str], from_seq: int = 1) -> list[StoredMessage]:
        events: list[StoredMessage] = []
        if filters and self.events.end:
            await self.events.stream.read(filters, events.append, self._deadline, from_seq)
        return [event for event in events if event.seq <= self.events.end]


def _select(filters: Sequence[str], job: str, kinds: Collection[str]) -> list[str]:
    return [subject.replace("*", job) for subject in narrow(filters, kinds)]


def decodable(messages: Iterable[StoredMessage]) -> list[Received]:
    """Decode messages, and silently skip the invalid ones."""
    events = []
    for message in messages:
        with suppress(ReknitError):
            events.append(decode_event(message))
    return events
