"""How an event stands in a stored message: its subject, its headers after CloudEvents, its body; and back."""

from __future__ import annotations

import uuid
from dataclasses import dataclass
from datetime import UTC, datetime

from reknit.events import AREAS, Event, kind_of
from reknit.events.subjects import job_and_area, subject_of, valid_name
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import UsageError

from .event_log import MSG_ID
from .jetstream import Stored, seconds_of
from .outbox import OutboxMessage


@dataclass(frozen=True, slots=True)
class Received:
    """One stored event."""

    event: Event  # what was said
    job: str  # of which job
    seq: int  # place in the log; one order for all jobs
    id: str  # the event's id, unique among events of its kind in its job
    source: str  # who said it
    time: float  # when, seconds since the epoch by the speaker's clock: for people, never for decisions
    trace: str  # traceparent of what it belongs to, or ""
    # when the broker stored it, seconds since the epoch by its clock: the same for all who read the log.
    stored: float = 0.0


def sealed(job: str, event: Event, *, source: str, id: str | None, trace: str) -> OutboxMessage:  # noqa: A002
    """Return an event as it is sent."""
    subject = subject_of(valid_name(job, "job"), event)
    name = id or uuid.uuid4().hex
    headers = {
        # The broker compares ids over the whole stream: without the subject two jobs, or two kinds of events, with
        # one id would swallow each other's.
        MSG_ID: f"{subject}/{name}",
        "ce-id": name,
        "ce-source": source,
        "ce-type": kind_of(event),
        "ce-time": datetime.now(UTC).isoformat(),
        "ce-specversion": "1.0",
        "ce-datacontenttype": "application/msgpack",
    }
    plain = msgpack_codec.encode(event)
    body = msgpack_codec.deflate(plain)
    if body is not plain:
        headers["content-encoding"] = "deflate"
    if trace:
        headers["traceparent"] = trace
    return OutboxMessage(subject, body, headers)


def opened(stored: Stored) -> Received:
    """Return the event of a stored message; a WireError or UsageError if there is none in it that belongs there."""
    job, area = job_and_area(stored.subject)
    event: Event = msgpack_codec.decode(msgpack_codec.inflate(stored.data), AREAS.get(area, Event))
    if stored.subject != subject_of(job, event):
        raise UsageError(f"a {kind_of(event)} does not belong there")
    head = stored.headers
    return Received(
        event=event,
        job=job,
        seq=stored.seq,
        id=head.get("ce-id") or f"seq-{stored.seq}",
        source=head.get("ce-source", ""),
        time=seconds_of(head.get("ce-time", "")),
        trace=head.get("traceparent", ""),
        stored=stored.time,
    )
