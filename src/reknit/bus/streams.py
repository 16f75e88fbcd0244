"""Describes the two JetStream streams of a broker, and the order between their messages.

If a broker loses its store, clients create a new *incarnation* of each stream under a new name.
"""

from __future__ import annotations

from dataclasses import dataclass

from reknit.events.subjects import LEDGER_SUBJECT, ROOT, STORED_SUBJECTS

from .jetstream import StoredMessage

# Header of a ledger record: the incarnation of the event log that its publisher knew.
LOG_NAME = "reknit-log"
# Header of a ledger record: the latest event of that log that its publisher knew.
LOG_SEQUENCE = "reknit-log-seq"


@dataclass(frozen=True, slots=True)
class Stream:
    """The configuration that all incarnations of a stream share."""

    prefix: str
    description: str
    subjects: tuple[str, ...]
    # Identifies the current incarnation.
    lookup_subject: str
    # Whether a full stream rejects `new` messages or deletes `old` ones.
    discard: str
    # The stream gets the first limit that the broker can reserve.
    byte_limits: tuple[int | None, ...] = (None,)

    @property
    def proposal(self) -> str:
        """The name of a temporary stream through which clients agree on a new incarnation."""
        return f"{self.prefix}-NEXT"


EVENT_LOG = Stream(
    prefix="REKNIT",
    description="every event of every job, in order",
    subjects=STORED_SUBJECTS,
    lookup_subject=f"{ROOT}.*.world.>",
    discard="new",
)
LEDGER = Stream(
    prefix="REKNIT-LEDGER",
    description="the sample ledger of every job",
    subjects=(LEDGER_SUBJECT,),
    lookup_subject=LEDGER_SUBJECT,
    # Workers would otherwise queue records without limit, and the job would show no progress.
    discard="old",
    byte_limits=(4 << 30, 256 << 20, 16 << 20, 1 << 20),
)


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
