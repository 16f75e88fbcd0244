"""Data structures that store the nodes of a gossip cluster and their liveness states.

Each update has a precedence, the tuple (epoch, incarnation, state), which is compared
lexicographically. The epoch identifies the node's process. The incarnation is a counter that a node
increments to announce that it is alive after being suspected of failure. Two lists are merged by
keeping each node's update with the higher precedence, so merging is commutative and idempotent.

A `MemberList` consists of an immutable snapshot (`Roster`) and the updates received since. Equal
snapshots are shared within a process, which saves memory and time in simulations of ten thousand
nodes.
"""

from __future__ import annotations

import bisect
import enum
from collections.abc import Iterable, Iterator, Mapping
from typing import Final
from weakref import WeakValueDictionary

import msgspec
import xxhash

from reknit.config.address import Address

# Number of buckets of a member list, which anti-entropy compares by digest.
BUCKETS: Final = 64
# Maximum number of dead members whose addresses are kept for reconnecting.
MAX_DEAD_ADDRESSES = 4096
# The encoded size that is reserved for an update's integers and length prefixes.
_UPDATE_OVERHEAD_BYTES = 32


class MemberState(enum.IntEnum):
    """The liveness of a node in the gossip protocol.

    For the same incarnation, a higher value overrides a lower one.
    """

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class MemberUpdate(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A statement that a node is alive, is suspected of failure, is dead or has left."""

    # The member's name.
    name: str
    # Identifies the member's process. A later process with the same name or address has a higher
    # epoch.
    epoch: int
    # Incremented each time the process refutes a suspicion.
    incarnation: int
    # A `MemberState` value.
    state: int
    host: str
    port: int
    # The node that originated the update.
    by: str = ""

    @property
    def address(self) -> Address:
        """The host and UDP port at which the node receives gossip packets."""
        return self.host, self.port

    @property
    def precedence(self) -> tuple[int, int, int]:
        """The sort key that decides which of two membership updates about a node is newer.

        The higher key wins.
        """
        return self.epoch, self.incarnation, self.state

    @property
    def present(self) -> bool:
        """Whether the node is part of the cluster, because it is alive or only suspected."""
        return self.state <= MemberState.SUSPECT

    @property
    def size(self) -> int:
        """An upper bound on the encoded size in bytes, assuming ASCII node names."""
        return len(self.name) + len(self.host) + len(self.by) + _UPDATE_OVERHEAD_BYTES

    def digest(self) -> int:
        """Return a 64-bit hash of the node's identity, incarnation and address, or 0 if absent.

        Whether the node is suspected of failure is not hashed, because that is transient and should
        not trigger a synchronization of member lists.
        """
        if not self.present:
            return 0
        return xxhash.xxh3_64_intdigest(
            f"{self.name}/{self.epoch}/{self.incarnation}/{self.host}/{self.port}".encode()
        )


def with_state(update: MemberUpdate, state: MemberState, by: str) -> MemberUpdate:
    """Return a copy of an update with a new state, attributed to the node named `by`."""
    return MemberUpdate(
        update.name, update.epoch, update.incarnation, int(state), update.host, update.port, by
    )


def newer(update: MemberUpdate, than: MemberUpdate | None) -> bool:
    """Return whether a membership update supersedes another update about the same node."""
    return than is None or update.precedence > than.precedence


def _bucket_of(name: str) -> int:
    """Return the hash bucket of a node's name.

    Nodes compare their member lists bucket by bucket.
    """
    return xxhash.xxh3_64_intdigest(name.encode()) % BUCKETS


def _ring_position(ring: int, name: str) -> int:
    """Return a node's position on the hash ring with the given number."""
    return xxhash.xxh3_64_intdigest(name.encode(), seed=ring + 1)


def _ring_distance(start: int, end: int, step: int) -> int:
    """Return the distance between two positions, forward (`step` 1) or backward (-1).

    From 5 to 3, it is 2 backward, and `2**64 - 2` forward.
    """
    return (step * (end - start)) % (1 << 64)


class HashRing:
    """A hash ring of the cluster's nodes, in which each node monitors its successor."""

    __slots__ = ("_indices", "names", "positions")

    def __init__(self, number: int, names: Iterable[str]) -> None:
        ordered = sorted((_ring_position(number, name), name) for name in names)
        self.positions = [position for position, _ in ordered]
        self.names = [name for _, name in ordered]
        self._indices = {name: i for i, name in enumerate(self.names)}

    def walk(self, position: int, name: str, step: int) -> Iterator[str]:
        """Yield all nodes except `name` from `position`, forward (`step` 1) or backward (-1)."""
        if name in self._indices:
            index = self._indices[name]
        elif step > 0:
            index = bisect.bisect_right(self.positions, position) - 1
        else:
            index = bisect.bisect_left(self.positions, position)

        for i in range(1, len(self.names) + 1):
            other = self.names[(index + step * i) % len(self.names)]
            if other != name:
                yield other


class Roster:
    """An immutable snapshot of a cluster's live nodes, which member lists can share."""

    __slots__ = (
        "__weakref__",
        "_names_by_address",
        "_rings",
        "bucket_digests",
        "digest",
        "entries",
        "names",
    )

    def __init__(self, entries: Mapping[str, MemberUpdate]) -> None:
        self.entries = dict(entries)  # The latest update about each member.
        self.names = tuple(sorted(self.entries))
        digests = [0] * BUCKETS
        for update in self.entries.values():
            digests[_bucket_of(update.name)] ^= update.digest()
        self.bucket_digests = tuple(digests)
        self.digest = 0  # The digest of all entries.
        for part in digests:
            self.digest ^= part
        self._rings: dict[int, HashRing] = {}
        self._names_by_address: dict[tuple[str, int], str] | None = None

    def ring(self, number: int) -> HashRing:
        """Return the hash ring with the given number, building it on first use."""
        if number not in self._rings:
            self._rings[number] = HashRing(number, self.names)
        return self._rings[number]

    def named_at(self, host: str, port: int) -> str | None:
        """Return the name of the node that listens on this host and port, or ``None``."""
        if self._names_by_address is None:
            self._names_by_address = {
                (update.host, update.port): update.name for update in self.entries.values()
            }
        return self._names_by_address.get((host, port))


_shared_rosters: WeakValueDictionary[int, Roster] = WeakValueDictionary()


def get_shared_roster(entries: Mapping[str, MemberUpdate], digest: int) -> Roster:
    """Return an immutable snapshot of these nodes, reusing a cached snapshot with the same hash."""
    cached = _shared_rosters.get(digest)
    if cached is not None and len(cached.entries) == len(entries):
        return cached
    roster = Roster(entries)
    _shared_rosters[roster.digest] = roster
    return roster


class MemberList:
    """The local node's list of all nodes in the cluster, with the latest known state of each.

    Every method preserves these invariants:

    - `size` counts the present (alive or suspect) members, and `digest` is the XOR of their hashes.
    - Each present member is in either the roster or `_added_names`, and has no tombstone.
    - An absent member of the roster keeps its entry in `_recent_updates`, even after `forget`.
      Otherwise its entry in the roster would make it present again.
    - `_names_by_address` may have stale entries, so `named_at` verifies its result.
    """

    def __init__(self, roster: Roster | None = None) -> None:
        self._roster = roster if roster is not None else get_shared_roster({}, 0)
        # The updates since the roster was built, which take precedence over its entries.
        self._recent_updates: dict[str, MemberUpdate] = {}
        # Live members that are not in the roster.
        self._added_names: list[str] = []
        # Tombstones: when each member died or left, in that order.
        self._tombstones: dict[str, float] = {}
        # Addresses of dead members with expired tombstones, for reconnecting.
        self._dead_addresses: dict[str, Address] = {}
        self._names_by_address: dict[Address, str] = {}
        # A 64-bit hash of the live members.
        self.digest = self._roster.digest
        # Number of alive or suspect members.
        self.size = len(self._roster.names)
        # Incremented whenever a member is added or removed.
        self.version = 0
        self.changed_at = 0.0

    def get(self, name: str) -> MemberUpdate | None:
        """Return the latest update about the named node, or ``None`` if it is unknown."""
        return self._recent_updates.get(name) or self._roster.entries.get(name)

    def present(self, name: str) -> bool:
        """Return whether the named node is alive or only suspected of failure."""
        update = self.get(name)
        return update is not None and update.present

    def put(self, update: MemberUpdate, now: float) -> bool:
        """Store a membership update.

        Return False if it is stale or reports that an unknown node died or left.
        """
        before = self.get(update.name)
        if not newer(update, before):
            return False
        if before is None and not update.present:
            return False

        was_present = False
        if before is not None:
            was_present = before.present
            self.digest ^= before.digest()
        self._recent_updates[update.name] = update
        self.digest ^= update.digest()

        if update.present:
            self._tombstones.pop(update.name, None)
            self._dead_addresses.pop(update.name, None)
            self._names_by_address[update.address] = update.name
        else:
            self._tombstones.setdefault(update.name, now)
        if was_present != update.present:
            self._on_presence_changed(update, now)
        return True

    def _on_presence_changed(self, update: MemberUpdate, now: float) -> None:
        self.version += 1
        self.changed_at = now
        is_extra = update.name not in self._roster.entries
        if update.present:
            self.size += 1
            if is_extra:
                self._added_names.append(update.name)
        else:
            self.size -= 1
            if is_extra and update.name in self._added_names:
                self._added_names.remove(update.name)

    def named_at(self, address: Address) -> str | None:
        """Return the name of the live node at a network address, or ``None``."""
        name = self._names_by_address.get(address) or self._roster.named_at(*address)
        if name is None or not self.present(name):
            return None
        update = self.get(name)
        if update is None or update.address != address:
            return None
        return name

    def names(self) -> Iterator[str]:
        """Yield the names of all nodes that are alive or only suspected of failure."""
        for name in self._roster.names:
            update = self._recent_updates.get(name)
            if update is None or update.present:
                yield name
        yield from self._added_names

    def known(self) -> Iterator[MemberUpdate]:
        """Yield the latest update about each node, including those that recently died or left."""
        for name, update in self._roster.entries.items():
            if name not in self._recent_updates:
                yield update
        yield from self._recent_updates.values()

    def entry_count(self) -> int:
        """Return the number of entries that `at` can index, including absent nodes."""
        return len(self._roster.names) + len(self._added_names)

    def at(self, index: int) -> str:
        """Return the name of the node at an index of the member list.

        Use `present` to check that it is still alive.
        """
        names = self._roster.names
        return names[index] if index < len(names) else self._added_names[index - len(names)]

    def successors(self, name: str, rings: int) -> tuple[str, ...]:
        """Return the nodes that a node monitors: its live successors on the hash rings."""
        return self._neighbors(name, rings, 1)

    def predecessors(self, name: str, rings: int) -> tuple[str, ...]:
        """Return the nodes that monitor a node: its live predecessors on the hash rings."""
        return self._neighbors(name, rings, -1)

    def _neighbors(self, name: str, rings: int, step: int) -> tuple[str, ...]:
        """Return the nearest live node on each ring, forward (`step` 1) or backward (-1).

        The roster's rings lack the nodes in `_added_names`, so these are compared by their
        distance. A node that is nearest on several rings appears only once.
        """
        neighbors: dict[str, None] = {}
        for number in range(rings):
            position = _ring_position(number, name)
            walk = self._roster.ring(number).walk(position, name, step)
            nearest = next((other for other in walk if self.present(other)), name)
            candidates = [other for other in (nearest, *self._added_names) if other != name]
            distances = {
                _ring_distance(position, _ring_position(number, other), step): other
                for other in candidates
            }
            if distances:
                neighbors[distances[min(distances)]] = None
        return tuple(neighbors)

    def bucket_digests(self) -> tuple[int, ...]:
        """Return a checksum of each hash bucket, for comparison with another node's list."""
        digests = list(self._roster.bucket_digests)
        for name, update in self._recent_updates.items():
            before = self._roster.entries.get(name)
            bucket = _bucket_of(name)
            digests[bucket] ^= update.digest()
            if before is not None:
                digests[bucket] ^= before.digest()
        return tuple(digests)

    def updates_in_buckets(self, buckets: frozenset[int]) -> Iterator[MemberUpdate]:
        """Yield the updates about the nodes whose names fall into the given hash buckets."""
        if len(buckets) == BUCKETS:
            yield from self.known()
            return
        for update in self.known():
            if _bucket_of(update.name) in buckets:
                yield update

    def forget(self, before: float) -> None:
        """Remove the entries of nodes that died or left by time `before`.

        The addresses of dead nodes are kept, so that they can be contacted again after a network
        partition. A node in the roster also keeps its entry until `compact`.
        """
        while self._tombstones:
            name, departed_at = next(iter(self._tombstones.items()))
            if departed_at > before:
                break
            del self._tombstones[name]
            update = self._recent_updates.get(name)
            if update is None:
                continue
            if update.state == MemberState.DEAD:
                self._dead_addresses[name] = update.address
            if name not in self._roster.entries:
                del self._recent_updates[name]

        while len(self._dead_addresses) > MAX_DEAD_ADDRESSES:
            del self._dead_addresses[next(iter(self._dead_addresses))]

    def lost(self) -> tuple[MemberUpdate | Address, ...]:
        """Return the last update about each dead node, or its address if that has expired."""
        dead = []
        for name in self._tombstones:
            update = self._recent_updates.get(name)
            if update is not None and update.state == MemberState.DEAD:
                dead.append(update)
        return (*dead, *self._dead_addresses.values())

    def compact(self, now: float, quiet: float) -> None:
        """Build a shared roster once no member has been added or removed for `quiet` seconds.

        A list with tombstones or suspected members is not compacted.
        """
        if not self._recent_updates or self._tombstones or now - self.changed_at < quiet:
            return
        if any(update.state == MemberState.SUSPECT for update in self._recent_updates.values()):
            return  # A roster is shared, so it must not contain local suspicions.

        latest = self._roster.entries | self._recent_updates
        entries = {name: latest[name] for name in self.names()}
        self._roster = get_shared_roster(entries, self.digest)
        self._recent_updates = {}
        self._added_names = []
        self._names_by_address = {}
