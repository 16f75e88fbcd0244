"""Converts between events and NATS messages with CloudEvents headers."""

from __future__ import annotations

import uuid
from dataclasses import dataclass
from datetime import UTC, datetime

from reknit._utils import msgpack_codec
from reknit._utils.errors import UsageError
from reknit.events import AREAS, Event, kind_of
from reknit.events.subjects import job_and_area, subject_of, valid_name

from .event_log import MSG_ID
from .jetstream import StoredMessage, parse_timestamp
from .outbox import OutboxMessage


@dataclass(frozen=True, slots=True)
class Received:
    """An event from the event log, together with its metadata."""

    event: Event
    # Name of the job that the event belongs to.
    job: str
    # Sequence number among the events of all jobs. The records of the sample ledger are numbered
    # separately.
    seq: int
    # Event ID, unique among the job's events of this type.
    id: str
    # Name of the publisher.
    source: str
    # Unix time of publication on the publisher's clock. For display only.
    time: float
    # The W3C `traceparent` of the event, or empty.
    trace: str
    # Unix time at which the broker stored the event, on the broker's clock. All readers see the
    # same value.
    stored: float = 0.0
    # The incarnation of the event log, within which `seq` is valid.
    event_log: str = ""


def encode_event(
    job: str,
    event: Event,
    *,
    source: str,
    id: str | None,  # noqa: A002 - the CloudEvents attribute name
    trace: str,
) -> OutboxMessage:
    """Encode an event as a NATS message."""
    subject = subject_of(valid_name(job, "job"), event)
    event_id = id or uuid.uuid4().hex
    headers = {
        # The broker deduplicates across the whole stream. Including the subject keeps equal IDs in
        # different jobs or event types from colliding.
        MSG_ID: f"{subject}/{event_id}",
        "ce-id": event_id,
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


def decode_event(stored: StoredMessage, event_log: str = "") -> Received:
    """Decode the event in a stored message.

    Raises:
        WireError: If the message cannot be decoded.
        UsageError: If the event does not match the message's subject.
    """
    job, area = job_and_area(stored.subject)
    event: Event = msgpack_codec.decode(msgpack_codec.inflate(stored.data), AREAS.get(area, Event))
    if stored.subject != subject_of(job, event):
        raise UsageError(f"a {kind_of(event)} event does not match the subject of its message")

    headers = stored.headers
    return Received(
        event=event,
        job=job,
        seq=stored.seq,
        id=headers.get("ce-id") or f"seq-{stored.seq}",
        source=headers.get("ce-source", ""),
        time=parse_timestamp(headers.get("ce-time", "")),
        trace=headers.get("traceparent", ""),
        stored=stored.time,
        event_log=event_log,
    )
