"""The kinds of evidence that a worker has failed, and how they combine.

A worker is dead after one certain observation or after observations from two different channels.
Anything less makes it a suspect. Observations from the same channel count once: a worker that loses
its broker connection is both disconnected and missing heartbeats, but may still be training
normally.

To add a source, add it to `KINDS`, to `ring/failure_detector.py` and to docs/design/membership.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, NamedTuple, TypeAlias

from reknit.events import Evidence, EvidenceSource

Channel: TypeAlias = Literal["process", "broker", "dial", "ring", "work", "kernel", "peers"]


class EvidenceKind(NamedTuple):
    """How one kind of evidence is observed, and whether it is conclusive by itself."""

    channel: Channel  # How the evidence was observed. Only different channels count as independent.
    certain: bool  # Whether one observation is enough to declare the worker dead.


KINDS: dict[EvidenceSource, EvidenceKind] = {
    "exit": EvidenceKind("process", certain=True),
    "dying": EvidenceKind("process", certain=True),
    "refused": EvidenceKind("process", certain=True),
    "verification": EvidenceKind("work", certain=True),
    "leave": EvidenceKind("process", certain=True),
    "join": EvidenceKind("process", certain=True),
    "disconnect": EvidenceKind("broker", certain=False),
    "heartbeat": EvidenceKind("broker", certain=False),
    "unreachable": EvidenceKind("dial", certain=False),
    "ring": EvidenceKind("ring", certain=False),
    "gossip": EvidenceKind("peers", certain=False),
    # Marked as certain once the worker has been stuck for `stuck_after`.
    "progress": EvidenceKind("work", certain=False),
    "frozen": EvidenceKind("kernel", certain=False),
}


def make_evidence(
    source: EvidenceSource, about: str, observer: str, detail: str, *, certain: bool | None = None
) -> Evidence:
    """Create a record of evidence that a worker may have failed.

    `certain` specifies whether the evidence is conclusive by itself. The default depends on
    `source` (see `KINDS`).
    """
    if certain is None:
        certain = KINDS[source].certain
    return Evidence(about=about, source=source, observer=observer, detail=detail, certain=certain)


def is_conclusive(evidence: Iterable[Evidence]) -> bool:
    """Return whether this evidence is sufficient to declare a worker dead."""
    seen = list(evidence)
    channels = {KINDS[item.source].channel for item in seen if item.source in KINDS}
    return any(item.certain for item in seen) or len(channels) >= 2
