"""The queue of membership updates to broadcast, modeled on memberlist's `TransmitLimitedQueue`."""

from __future__ import annotations

import math
from typing import NamedTuple

from .members import MemberUpdate


class _QueuedUpdate(NamedTuple):
    update: MemberUpdate
    size: int  # Cached, because it is needed for every packet.


class BroadcastQueue:
    """A queue of membership updates to gossip.

    It holds one update per node and sends each a limited number of times.

    Updates with the fewest transmissions are sent first, and among those the latest.

    In a cluster of n nodes, an update is sent `multiple * ceil(log10(n + 1))` times.
    """

    def __init__(self, multiple: int) -> None:
        self._multiple = multiple
        # Indexed by transmit count. Each level maps a member's name to its update and size, with
        # the latest last.
        self._levels: list[dict[str, _QueuedUpdate]] = [{}]
        self._transmits_by_name: dict[str, int] = {}

    def __len__(self) -> int:
        """Return the number of membership updates that are waiting to be gossiped."""
        return len(self._transmits_by_name)

    def __contains__(self, name: str) -> bool:
        """Return whether a membership update about the named node is waiting to be gossiped."""
        return name in self._transmits_by_name

    def enqueue(self, update: MemberUpdate) -> None:
        """Queue an update, replacing any earlier update about the same node."""
        self.drop(update.name)
        self._levels[0][update.name] = _QueuedUpdate(update, update.size)
        self._transmits_by_name[update.name] = 0

    def drop(self, name: str) -> None:
        """Remove the queued membership update about the named node, if any."""
        level = self._transmits_by_name.pop(name, None)
        if level is not None:
            del self._levels[level][name]

    def take(
        self, budget: int, cluster_size: int, first: MemberUpdate | None = None
    ) -> tuple[MemberUpdate, ...]:
        """Return up to `budget` bytes of queued updates, and count them as transmitted.

        `first` takes priority and is not counted. If a queued update about the same node is
        selected, `first` is sent in its place, and the queued update counts as transmitted.
        `cluster_size` determines the retransmit limit.
        """
        taken: list[MemberUpdate] = []
        if first is not None and first.size <= budget:
            taken.append(first)
            budget -= first.size
        if not self._transmits_by_name:
            return tuple(taken)

        selected: list[tuple[int, _QueuedUpdate]] = []
        for transmits, level in enumerate(self._levels):
            for entry in reversed(level.values()):
                if entry.size > budget:
                    break
                budget -= entry.size
                selected.append((transmits, entry))

        limit = self._multiple * max(1, math.ceil(math.log10(cluster_size + 1)))
        # The entries were selected latest first. Reversing them preserves their order in a level.
        for transmits, entry in reversed(selected):
            self._count_transmission(entry, transmits, limit)
            if first is None or entry.update.name != first.name:
                taken.append(entry.update)
        return tuple(taken)

    def _count_transmission(self, entry: _QueuedUpdate, transmits: int, limit: int) -> None:
        """Move an entry to the next level, or remove it after `limit` transmissions."""
        name = entry.update.name
        del self._levels[transmits][name]
        if transmits + 1 >= limit:
            del self._transmits_by_name[name]
        else:
            if transmits + 1 == len(self._levels):
                self._levels.append({})
            self._levels[transmits + 1][name] = entry
            self._transmits_by_name[name] = transmits + 1
