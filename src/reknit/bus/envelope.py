"""Converts between events and NATS messages with CloudEvents headers, and orders the messages."""

from __future__ import annotations

import functools
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NamedTuple

from reknit._utils import msgpack_codec
from reknit._utils.errors import UsageError
from reknit.events import AREAS, Event, kind_of
from reknit.events.subjects import job_and_area, subject_of, valid_name

MSG_ID = "Nats-Msg-Id"
# Headers of a ledger record: the event log and the latest event that its publisher knew.
LOG_NAME = "reknit-log"
LOG_SEQUENCE = "reknit-log-seq"

_job_and_area = functools.lru_cache(maxsize=4096)(job_and_area)


class Message(NamedTuple):
    """An encoded event."""

    subject: str
    data: bytes
    headers: dict[str, str]


# The following classes are not frozen, which would make a replay slower.


@dataclass(slots=True)
class StoredMessage:
    """A raw message from a stream."""

    subject: str
    seq: int
    headers: dict[str, str]
    data: bytes
    time: float = 0.0  # Unix time at which the broker stored the message, or 0 if unknown.
    previous: int = 0  # For a live message, the previous sequence number on its subject.

    def __lt__(self, other: StoredMessage) -> bool:
        return self.seq < other.seq


Sink = Callable[[StoredMessage], None]


@dataclass(slots=True)
class Received:
    """A stored event, together with its metadata."""

    event: Event
    job: str
    seq: int  # Its number among the events of all jobs. Ledger records are numbered separately.
    id: str  # Unique among the job's events of this type.
    source: str  # The name of the publisher.
    time: float  # Unix time of publication on the publisher's clock. For display only.
    trace: str  # The W3C `traceparent`, or empty.
    stored: float = 0.0  # Unix time of storage on the broker's clock, the same for all readers.
    event_log: str = ""  # The incarnation of the event log, within which `seq` is valid.


def encode_event(
    job: str,
    event: Event,
    source: str,
    id: str | None,  # noqa: A002 - the CloudEvents attribute name
    trace: str,
) -> Message:
    """Encode an event as a NATS message."""
    subject = subject_of(valid_name(job, "job"), event)
    event_id = id or secrets.token_hex(16)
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
    return Message(subject, body, headers)


def decode_event(stored: StoredMessage, event_log: str = "") -> Received:
    """Decode the event in a stored message, or raise `WireError` or `UsageError`."""
    job, area = _job_and_area(stored.subject)
    event: Event = msgpack_codec.decode(msgpack_codec.inflate(stored.data), AREAS.get(area, Event))
    if stored.subject != subject_of(job, event):
        raise UsageError(f"a {kind_of(event)} event does not match the subject of its message")
    headers = stored.headers
    return Received(
        event,
        job,
        stored.seq,
        id=headers.get("ce-id") or f"seq-{stored.seq}",
        source=headers.get("ce-source", ""),
        time=parse_timestamp(headers.get("ce-time", "")),
        trace=headers.get("traceparent", ""),
        stored=stored.time,
        event_log=event_log,
    )


def parse_timestamp(text: str) -> float:
    """Convert an ISO 8601 timestamp to Unix time, or to 0 if it is invalid."""
    try:
        return datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError):
        return 0.0


def precedes(event: StoredMessage, record: StoredMessage) -> bool:
    """Return whether an event precedes a ledger record.

    In a cluster, their timestamps are from different clocks. An event that the record's publisher
    had already seen therefore precedes the record regardless of its timestamp.
    """
    known_seq = record.headers.get(LOG_SEQUENCE, "")
    # Unlike `int`, `float` does not raise for a malformed header with thousands of digits.
    was_known_to_publisher = known_seq.isdecimal() and event.seq <= float(known_seq)
    return was_known_to_publisher or event.time <= record.time


def belongs_to(record: StoredMessage, event_log: str) -> bool:
    """Return whether a ledger record names this incarnation of the event log, or names none."""
    return record.headers.get(LOG_NAME, event_log) == event_log
