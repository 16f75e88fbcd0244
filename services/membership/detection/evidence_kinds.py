"""The kinds of evidence: the path each was seen through, and whether one observation is enough.

The rule over them: **one certain observation, or two from different channels, means dead; one alone means
suspect.** Two kinds that come through the same channel are one: a worker whose broker connection is cut is silent
*and* disconnected, which is one fact seen twice, and it may train on in good health.

A new source is one more line here and in the table of docs/membership.md, which says who sees each kind, how soon, and
what takes it back, and one more line in `failure_detector` that finds it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, NamedTuple, TypeAlias

from reknit.events import Evidence, EvidenceSource

Channel: TypeAlias = Literal["process", "broker", "dial", "ring", "work", "kernel", "peers"]


class Kind(NamedTuple):
    """What a kind of evidence weighs."""

    channel: Channel  # the path it was seen through; only different channels count as independent
    certain: bool  # True if one observation is enough


KINDS: dict[EvidenceSource, Kind] = {
    "exit": Kind("process", certain=True),
    "dying": Kind("process", certain=True),
    "refused": Kind("process", certain=True),
    "audit": Kind("work", certain=True),
    "leave": Kind("process", certain=True),
    "join": Kind("process", certain=True),
    "disconnect": Kind("broker", certain=False),
    "heartbeat": Kind("broker", certain=False),
    "unreachable": Kind("dial", certain=False),
    "ring": Kind("ring", certain=False),
    "gossip": Kind("peers", certain=False),
    "progress": Kind("work", certain=False),  # enough once it has lasted `stuck_after`: then it comes marked certain
    "frozen": Kind("kernel", certain=False),
}


def observe(source: EvidenceSource, about: str, observer: str, detail: str, *, certain: bool | None = None) -> Evidence:
    """Make an `Evidence` of a kind; `certain` overrides the table's weight (a stuck worker after `stuck_after`)."""
    weight = KINDS[source].certain if certain is None else certain
    return Evidence(about=about, source=source, observer=observer, detail=detail, certain=weight)


def is_proof(evidence: Iterable[Evidence]) -> bool:
    """Return True if this evidence about one worker means that it is dead."""
    seen = list(evidence)
    channels = {KINDS[item.source].channel for item in seen if item.source in KINDS}
    return any(item.certain for item in seen) or len(channels) >= 2
