"""The kinds of evidence that a worker has failed, and how they combine.

A worker is dead after one certain observation or after observations from two different channels.
Anything less makes it a suspect. Observations from the same channel count once: a worker that loses
its broker connection is both disconnected and missing heartbeats, but may still be training
normally.

To add a source, add it to `KINDS`, to `ring/failure_detector.py` and to docs/design/membership.md.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal, NamedTuple, TypeAlias

from reknit.events import Evidence, EvidenceSource

Channel: TypeAlias = Literal[
    "process",  # The start or the end of a process.
    "broker",  # The worker's connection to the broker.
    "dial",  # A TCP probe of the worker's port.
    "ring",  # The connections between neighboring workers.
    "work",  # The progress and the results of training.
    "kernel",  # The process state that the agent reads from the kernel.
    "peers",  # The gossip protocol among the agents.
]


class EvidenceKind(NamedTuple):
    """How one kind of evidence is observed, and whether it is conclusive by itself."""

    channel: Channel  # How the evidence was observed. Only different channels count as independent.
    # Whether one observation proves a death, unless `make_evidence` overrides it.
    certain: bool = False


KINDS: dict[EvidenceSource, EvidenceKind] = {
    # The process has exited, or its script has raised an exception.
    "exit": EvidenceKind("process", certain=True),
    # The process is being terminated.
    "dying": EvidenceKind("process", certain=True),
    # A TCP probe was refused, so the process no longer listens on its port.
    "refused": EvidenceKind("process", certain=True),
    # The worker has failed a redundant computation check.
    "verification": EvidenceKind("work", certain=True),
    # The worker or its agent has announced its departure.
    "leave": EvidenceKind("process", certain=True),
    # A newer process has joined with the worker's name or address.
    "join": EvidenceKind("process", certain=True),
    # The connection to the broker has closed.
    "disconnect": EvidenceKind("broker"),
    # Heartbeats are overdue.
    "heartbeat": EvidenceKind("broker"),
    # A TCP probe has timed out.
    "unreachable": EvidenceKind("dial"),
    # A ring connection has broken or could not be established.
    "ring": EvidenceKind("ring"),
    # The worker's node does not reply to the probes of other agents.
    "gossip": EvidenceKind("peers"),
    # Other workers are waiting for this worker. After `stuck_after` seconds, the failure detector
    # overrides the default with `certain=True`.
    "progress": EvidenceKind("work"),
    # The process is stopped, for example by SIGSTOP.
    "frozen": EvidenceKind("kernel"),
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


def is_conclusive(evidence: Collection[Evidence]) -> bool:
    """Return whether this evidence is sufficient to declare a worker dead."""
    channels = {KINDS[item.source].channel for item in evidence if item.source in KINDS}
    return any(item.certain for item in evidence) or len(channels) >= 2
