"""How far leases are, as plain values and in words: for `reknit status`, the page and a run's last lines. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from . import ranges
from .state import Leases


def progress_of(known: Leases) -> list[dict[str, Any]]:
    """Return for each lease: how many shards it has, and how many are done, held, free and set aside."""
    return [
        {
            "lease": name,
            "shards": lease.total,
            "done": ranges.size(lease.done),
            "held": sum(ranges.size(held.shards) for held in lease.held),
            "free": sum(ranges.size(part) for part in (lease.again, lease.todo, lease.later)),
            "set_aside": ranges.size(lease.set_aside),
            "workers": len({held.holder for held in lease.held} | lease.asked.keys()),
            "late": lease.late,
        }
        for name, lease in known.here.items()
    ]


def goes_on(before: Leases, now: Leases) -> str:
    """Say that a lease was opened of which a run before has done a part; "" if none was."""
    opened = [
        f"lease {one['lease']} goes on: {one['done']:,} of {one['shards']:,} shards were done by a run before"
        for one in progress_of(now)
        if one["done"] and one["lease"] not in before.here
    ]
    return f"{'; '.join(opened)}; --resume never processes all shards again" if opened else ""


def in_short(told: Sequence[dict[str, Any]]) -> list[str]:
    """Return how far each lease is that is not done."""
    return [f"{one['lease']} {one['done']}/{one['shards']}" for one in told if one["done"] < one["shards"]]


def in_words(told: Sequence[dict[str, Any]]) -> list[str]:
    """Return a line for each lease."""
    return [
        f"{one['lease']}: {one['done']:,} of {one['shards']:,} shards done"
        + (f", {one['held']:,} held by {one['workers']} workers" if one["held"] else "")
        + (f", {one['set_aside']:,} set aside: reknit shards show {one['lease']}" if one["set_aside"] else "")
        for one in told
    ]
