"""How many workers a world has, in words: those that compute and those that stand by, never added up. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from reknit.events import Member
from reknit.runtime.formatting import counted

TO_GET_ONE = "`reknit scale N` starts workers where an agent is up; else start a node with its `reknit run` command"
"""What to do where a job waits for a worker."""


def spares_of(members: Sequence[Member], slots: int) -> int:
    """How many stand by: those that are spares, and those for whom a step has no slot."""
    spares = sum(member.role == "spare" for member in members)
    return max(spares, len(members) - slots) if slots else spares


def headcount(members: Sequence[Member], slots: int) -> str:
    """Say it: `1 worker`, `2 workers and 1 spare`."""
    spares = spares_of(members, slots)
    return in_words(len(members) - spares, spares)


def in_words(active: int, spares: int = 0) -> str:
    """The same of plain numbers."""
    return counted(active, "worker") + (f" and {counted(spares, 'spare')}" if spares else "")
