"""What a node stores about the members: its view, its suspicions, and the updates to spread.

Two views are merged by keeping each node's update with the higher precedence, so merging is
commutative and idempotent.
"""

from __future__ import annotations

import bisect
import enum
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Literal, TypeVar

import msgspec
from xxhash import xxh3_64_intdigest

from reknit.config.hosts import Address

from .config import Preset

BUCKETS = 64  # Anti-entropy compares views in this many parts.
MAX_DEAD_ADDRESSES = 4096
_UPDATE_OVERHEAD_BYTES = 32  # For the integers and length prefixes of an encoded update.

_Item = TypeVar("_Item", str, tuple[int, str])


class MemberState(enum.IntEnum):
    """The liveness of a node. Within an incarnation, a higher value overrides a lower one."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class MemberUpdate(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A statement that a node is alive, is a suspect, is dead or has left."""

    name: str
    epoch: int
    incarnation: int
    state: int  # A `MemberState`.
    host: str
    port: int
    by: str = ""  # The node that originated the update.

    @property
    def address(self) -> Address:
        """Where the node receives packets."""
        return self.host, self.port

    @property
    def precedence(self) -> tuple[int, int, int]:
        """The key that orders the updates about one node."""
        return self.epoch, self.incarnation, self.state

    @property
    def present(self) -> bool:
        """Whether the node is alive or only a suspect."""
        return self.state <= MemberState.SUSPECT

    @property
    def size(self) -> int:
        """An upper bound on the encoded size in bytes, assuming ASCII node names."""
        return len(self.name) + len(self.host) + len(self.by) + _UPDATE_OVERHEAD_BYTES


def with_state(update: MemberUpdate, state: MemberState, by: str) -> MemberUpdate:
    """Return a copy of an update with a new state, attributed to the node `by`."""
    return msgspec.structs.replace(update, state=state, by=by)


def newer(update: MemberUpdate, than: MemberUpdate) -> bool:
    """Return whether an update supersedes another update about the same node."""
    return update.precedence > than.precedence


class MemberList:
    """The latest update about each node. Digests, rings and addresses cover the present ones."""

    def __init__(self, members: Iterable[MemberUpdate] = ()) -> None:
        self.names: list[str] = []  # Of the present members, sorted.
        self.digest = 0  # The XOR of their hashes.
        self.version = 0  # Increases whenever `names` changes.
        self._updates: dict[str, MemberUpdate] = {}
        self._bucket_digests = [0] * BUCKETS
        self._rings: list[list[tuple[int, str]]] = []  # Each is sorted, and built on first use.
        self._names_at: dict[Address, list[str]] = {}  # A dead process may share its successor's.
        self._tombstones: dict[str, float] = {}  # When each member died or left, in that order.
        self._dead_addresses: dict[str, Address] = {}  # They outlast the tombstones.
        for update in members:
            self.put(update, 0.0)

    @property
    def size(self) -> int:
        """The number of present members."""
        return len(self.names)

    def get(self, name: str) -> MemberUpdate | None:
        """Return the latest update about a node, or None if the node is unknown."""
        return self._updates.get(name)

    def at_address(self, address: Address) -> MemberUpdate | None:
        """Return the present member that was last reported at an address."""
        names = self._names_at.get(address)
        return self._updates[names[-1]] if names else None

    def put(self, update: MemberUpdate, now: float) -> bool:
        """Store an update. Return False if it is stale, or if an unknown node has died or left."""
        name = update.name
        before = self.get(name)
        is_relevant = update.present if before is None else newer(update, before)
        if not is_relevant:
            return False

        self._updates[name] = update
        was_present = False
        if before is not None and before.present:
            was_present = True
            self._toggle_digests(before)
            self._names_at[before.address].remove(name)
            if not self._names_at[before.address]:
                del self._names_at[before.address]
        if update.present:
            self._toggle_digests(update)
            self._names_at.setdefault(update.address, []).append(name)
            self._tombstones.pop(name, None)
        else:
            self._tombstones.setdefault(name, now)

        if update.state == MemberState.DEAD:  # It may only be behind a network partition.
            self._dead_addresses[name] = update.address
        else:
            self._dead_addresses.pop(name, None)

        if update.present != was_present:
            self.version += 1
            _toggle_sorted(self.names, name)
            for number, ring in enumerate(self._rings):
                _toggle_sorted(ring, _ring_entry(number, name))
        return True

    def _toggle_digests(self, update: MemberUpdate) -> None:
        # The state is not hashed, because a suspicion is transient and should not cause a sync.
        text = f"{update.name}/{update.epoch}/{update.incarnation}/{update.host}/{update.port}"
        digest = xxh3_64_intdigest(text.encode())
        self.digest ^= digest
        self._bucket_digests[_bucket_of(update.name)] ^= digest

    def neighbors(self, name: str, rings: int, step: Literal[1, -1]) -> tuple[str, ...]:
        """Return a present member's subjects (`step` 1) or observers (-1) on the hash rings."""
        for number in range(len(self._rings), rings):
            self._rings.append(sorted(_ring_entry(number, other) for other in self.names))
        neighbors = []
        for number, ring in enumerate(self._rings[:rings]):
            index = bisect.bisect_left(ring, _ring_entry(number, name))
            _, neighbor = ring[(index + step) % len(ring)]
            if neighbor != name and neighbor not in neighbors:
                neighbors.append(neighbor)
        return tuple(neighbors)

    def bucket_digests(self) -> tuple[int, ...]:
        """Return the digest of each bucket, for comparison with another view."""
        return tuple(self._bucket_digests)

    def differences(self, peer_digests: Sequence[int]) -> list[MemberUpdate]:
        """Return the updates in the buckets that differ, or none if the digests are malformed."""
        if len(peer_digests) != BUCKETS:
            return []
        buckets = {i for i in range(BUCKETS) if self._bucket_digests[i] != peer_digests[i]}
        if not buckets:
            return []
        return [update for name, update in self._updates.items() if _bucket_of(name) in buckets]

    def forget(self, before: float) -> None:
        """Remove the nodes that died or left by a given time."""
        for name, departed_at in list(self._tombstones.items()):
            if departed_at > before:
                break
            del self._tombstones[name]
            del self._updates[name]
        while len(self._dead_addresses) > MAX_DEAD_ADDRESSES:
            del self._dead_addresses[next(iter(self._dead_addresses))]

    def lost(self) -> list[Address]:
        """Return the addresses of the dead nodes."""
        return list(self._dead_addresses.values())


def _bucket_of(name: str) -> int:
    return xxh3_64_intdigest(name.encode()) % BUCKETS


def _ring_entry(ring: int, name: str) -> tuple[int, str]:
    return xxh3_64_intdigest(name.encode(), seed=ring + 1), name


def _toggle_sorted(items: list[_Item], item: _Item) -> None:
    """Remove an item from a sorted list, or insert it if it is missing."""
    index = bisect.bisect_left(items, item)
    if index < len(items) and items[index] == item:
        del items[index]
    else:
        items.insert(index, item)


class LocalHealth:
    """Lifeguard's factor for the probe timeout, which rises if this node may be slow itself."""

    def __init__(self, limit: int) -> None:
        self.multiplier = 1
        self._limit = limit

    def adjust(self, change: int) -> None:
        """Raise or lower the multiplier, within its bounds."""
        self.multiplier = max(1, min(self._limit, self.multiplier + change))


class Suspicion:
    """The timer of a suspect, as in Lifeguard (Dadgar, Phillips and Currey, 2018).

    The timeout grows with the cluster, and falls logarithmically as nodes confirm the suspicion.
    """

    def __init__(self, preset: Preset, size: int, by: str, now: float) -> None:
        scale = max(1.0, math.log10(size))
        self._minimum = preset.suspicion_multiplier * scale * preset.probe_interval
        # As in memberlist, expect one confirmation per probe interval of the base timeout, less two
        # intervals as a margin. A multiplier of 4 thus needs 2 confirmations.
        self._needed = int(preset.suspicion_multiplier) - 2
        if size - 2 < self._needed:  # Neither the suspect nor its first accuser can confirm.
            self._needed = 0
        self._maximum = self._minimum * preset.max_suspicion_multiplier
        self._timeout = self._maximum if self._needed else self._minimum
        self._accusers = {by}
        self.since = now

    @property
    def deadline(self) -> float:
        """When the suspect is declared dead."""
        return self.since + self._timeout

    def confirm(self, name: str) -> bool:
        """Record that a node shares the suspicion, and return whether the timeout shrinks."""
        if name in self._accusers or len(self._accusers) > self._needed:
            return False
        self._accusers.add(name)
        share = math.log(len(self._accusers), self._needed + 1)
        self._timeout = self._maximum - (self._maximum - self._minimum) * share
        return True


class BroadcastQueue:
    """Holds one update per node, as memberlist's `TransmitLimitedQueue` does.

    The updates with the fewest transmissions are sent first, and among those the latest. With n
    nodes, each is sent `multiple * ceil(log10(n + 1))` times.
    """

    def __init__(self, multiple: int) -> None:
        self._multiple = multiple
        # The updates by their number of transmissions, in increasing order, and then by node.
        self._levels: defaultdict[int, dict[str, MemberUpdate]] = defaultdict(dict)

    def __bool__(self) -> bool:
        """Return whether any update is waiting."""
        return any(self._levels.values())

    def enqueue(self, update: MemberUpdate) -> None:
        """Queue an update, replacing any earlier update about the same node."""
        for level in self._levels.values():
            level.pop(update.name, None)
        self._levels[0][update.name] = update

    def take(
        self, budget: int, cluster_size: int, first: MemberUpdate | None = None
    ) -> tuple[MemberUpdate, ...]:
        """Return up to `budget` bytes of updates, and count them as transmitted.

        `first` has priority, and is sent in place of a selected update about the same node.
        """
        taken = []
        if first is not None and first.size <= budget:
            taken.append(first)
            budget -= first.size
        selected = []
        for transmits, level in self._levels.items():
            for update in reversed(level.values()):
                if (size := update.size) > budget:
                    break
                budget -= size
                selected.append((transmits, update))

        limit = self._multiple * max(1, math.ceil(math.log10(cluster_size + 1)))
        for transmits, update in reversed(selected):  # This preserves the order within a level.
            del self._levels[transmits][update.name]
            if transmits + 1 < limit:
                self._levels[transmits + 1][update.name] = update
            if first is None or update.name != first.name:
                taken.append(update)
        return tuple(taken)
