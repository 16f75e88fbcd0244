"""Data structures that store the nodes of a gossip cluster and their liveness states.

Each node has a version, the tuple (epoch, incarnation, state), which is compared lexicographically
and never decreases. The epoch is the start time of the node's process. The incarnation is a counter
that a node increments to announce that it is alive after being suspected of failure. Two lists are
merged by keeping the higher version of each node, so merging is commutative and idempotent.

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

BUCKETS: Final = 64  # Number of buckets of a member list, which anti-entropy compares by digest.
# Maximum number of dead members whose addresses are kept for reconnecting.
MAX_DEAD_ADDRESSES = 4096


class State(enum.IntEnum):
    """The liveness of a node in the gossip protocol.

    For the same incarnation, a higher value overrides a lower one.
    """

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class MemberUpdate(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A gossip message that states whether one node is alive, suspected of failure, dead or has left."""

    name: str  # The member's name.
    # Identifies the member's process. A later process with the same name or address has a higher
    # epoch.
    epoch: int
    incarnation: int  # Incremented each time the process refutes a suspicion.
    state: int  # A `State` value.
    host: str
    port: int
    by: str = ""  # The node that originated the update.

    @property
    def address(self) -> Address:
        """The host and UDP port at which the node receives gossip packets."""
        return self.host, self.port

    @property
    def rank(self) -> tuple[int, int, int]:
        """The sort key that decides which of two membership updates about a node is newer.

        The higher key wins.
        """
        return self.epoch, self.incarnation, self.state

    @property
    def present(self) -> bool:
        """Whether the node still counts as part of the cluster, because it is alive or only suspected of failure."""
        return self.state <= State.SUSPECT

    @property
    def size(self) -> int:
        """An upper bound on the encoded size of the membership update in bytes, assuming ASCII node names."""
        return len(self.name) + len(self.host) + len(self.by) + 32

    def digest(self) -> int:
        """Return a 64-bit hash of the node's identity, incarnation number and address; 0 if it is dead or has left.

        Whether the node is suspected of failure is not hashed, because that is transient and should
        not trigger a synchronization of member lists.
        """
        if not self.present:
            return 0
        return xxhash.xxh3_64_intdigest(
            f"{self.name}/{self.epoch}/{self.incarnation}/{self.host}/{self.port}".encode()
        )


def with_state(of: MemberUpdate, state: State, by: str) -> MemberUpdate:
    """Return a copy of a membership update with a new liveness state, attributed to the node named `by`."""
    return MemberUpdate(of.name, of.epoch, of.incarnation, int(state), of.host, of.port, by)


def newer(update: MemberUpdate, than: MemberUpdate | None) -> bool:
    """Return whether a membership update supersedes another update about the same node."""
    return than is None or update.rank > than.rank


def _bucket_of(name: str) -> int:
    """Return the hash bucket of a node's name.

    Nodes compare their member lists bucket by bucket.
    """
    return xxhash.xxh3_64_intdigest(name.encode()) % BUCKETS


def _ring_position(ring: int, name: str) -> int:
    """Return a node's position on one of the hash rings that determine which nodes monitor each other."""
    return xxhash.xxh3_64_intdigest(name.encode(), seed=ring + 1)


class Ring:
    """A hash ring of the cluster's nodes, in which each node monitors its successor for failures."""

    __slots__ = ("_at", "names", "places")

    def __init__(self, number: int, names: Iterable[str]) -> None:
        ordered = sorted((_ring_position(number, name), name) for name in names)
        self.places = [place for place, _ in ordered]
        self.names = [name for _, name in ordered]
        self._at = {name: i for i, name in enumerate(self.names)}

    def walk(self, place: int, name: str, step: int) -> Iterator[str]:
        """Yield all nodes on the hash ring except `name`, going forward (`step` 1) or backward (-1) from `place`."""
        at = self._at.get(name)
        if at is None:
            at = (
                bisect.bisect_right(self.places, place) - 1
                if step > 0
                else bisect.bisect_left(self.places, place)
            )
        for i in range(1, len(self.names) + 1):
            other = self.names[(at + step * i) % len(self.names)]
            if other != name:
                yield other


class Roster:
    """An immutable snapshot of the live nodes of a gossip cluster, which several member lists can share."""

    __slots__ = ("__weakref__", "_places", "_rings", "digest", "entries", "names", "sums")

    def __init__(self, entries: Mapping[str, MemberUpdate]) -> None:
        self.entries = dict(entries)  # The latest update about each member.
        self.names = tuple(sorted(self.entries))
        sums = [0] * BUCKETS
        for update in self.entries.values():
            sums[_bucket_of(update.name)] ^= update.digest()
        self.sums = tuple(sums)  # The digest of each bucket.
        self.digest = 0  # The digest of all entries.
        for part in sums:
            self.digest ^= part
        self._rings: dict[int, Ring] = {}
        self._places: dict[tuple[str, int], str] | None = None

    def ring(self, number: int) -> Ring:
        """Return one of the hash rings that determine which nodes monitor each other, building it on first use."""
        found = self._rings.get(number)
        if found is None:
            found = self._rings[number] = Ring(number, self.names)
        return found

    def named_at(self, host: str, port: int) -> str | None:
        """Return the name of the node that listens on this host and port, or ``None``."""
        if self._places is None:
            self._places = {(r.host, r.port): r.name for r in self.entries.values()}
        return self._places.get((host, port))


_known: WeakValueDictionary[int, Roster] = WeakValueDictionary()


def get_shared_roster(entries: Mapping[str, MemberUpdate], digest: int) -> Roster:
    """Return an immutable snapshot of these nodes, reusing a cached snapshot with the same hash."""
    found = _known.get(digest)
    if found is not None and len(found.entries) == len(entries):
        return found
    made = Roster(entries)
    _known[made.digest] = made
    return made


class MemberList:
    """The local node's list of all nodes in the gossip cluster, with the latest known liveness state of each."""

    def __init__(self, roster: Roster | None = None) -> None:
        self._roster = roster if roster is not None else get_shared_roster({}, 0)
        self._changed: dict[str, MemberUpdate] = {}
        self._extra: list[str] = []  # Live members that are not in the roster.
        # Tombstones: when each member died or left, in that order.
        self._tombstones: dict[str, float] = {}
        # Addresses of dead members with expired tombstones, for reconnecting.
        self._lost: dict[str, Address] = {}
        self._places: dict[Address, str] = {}
        self.digest = self._roster.digest  # A 64-bit hash of the live members.
        self.size = len(self._roster.names)  # Number of alive or suspect members.
        self.version = 0  # Incremented whenever a member is added or removed.
        self.changed_at = 0.0

    def get(self, name: str) -> MemberUpdate | None:
        """Return the latest membership update about the named node, or ``None`` if the node is unknown."""
        return self._changed.get(name) or self._roster.entries.get(name)

    def present(self, name: str) -> bool:
        """Return whether the named node is part of the cluster, that is, alive or only suspected of failure."""
        found = self.get(name)
        return found is not None and found.present

    def put(self, update: MemberUpdate, now: float) -> bool:
        """Store a membership update.

        Return False if it is stale or reports that an unknown node died or left.
        """
        before = self.get(update.name)
        if not newer(update, before) or (before is None and not update.present):
            return False
        was = before is not None and before.present
        self._changed[update.name] = update
        self.digest ^= update.digest() ^ (before.digest() if before is not None else 0)
        if update.present:
            self._tombstones.pop(update.name, None)
            self._lost.pop(update.name, None)
            self._places[update.address] = update.name
        else:
            self._tombstones.setdefault(update.name, now)
        if was != update.present:
            self._count(update, now)
        return True

    def _count(self, update: MemberUpdate, now: float) -> None:
        self.version += 1
        self.changed_at = now
        outside = update.name not in self._roster.entries
        if update.present:
            self.size += 1
            if outside:
                self._extra.append(update.name)
        else:
            self.size -= 1
            if outside and update.name in self._extra:
                self._extra.remove(update.name)

    def named_at(self, address: Address) -> str | None:
        """Return the name of the live node at a network address, or ``None``."""
        name = self._places.get(address) or self._roster.named_at(*address)
        if name is None or not self.present(name):
            return None
        known = self.get(name)
        return name if known is not None and known.address == address else None

    def names(self) -> Iterator[str]:
        """Yield the names of all nodes that are alive or only suspected of failure."""
        for name in self._roster.names:
            found = self._changed.get(name)
            if found is None or found.present:
                yield name
        yield from self._extra

    def known(self) -> Iterator[MemberUpdate]:
        """Yield the latest membership update about each node, including nodes that recently died or left."""
        for name, update in self._roster.entries.items():
            if name not in self._changed:
                yield update
        yield from self._changed.values()

    def count(self) -> int:
        """Return the number of entries that `at` can index in the member list, including nodes that died or left."""
        return len(self._roster.names) + len(self._extra)

    def at(self, index: int) -> str:
        """Return the name of the node at an index of the member list.

        Use `present` to check that it is still alive.
        """
        names = self._roster.names
        return names[index] if index < len(names) else self._extra[index - len(names)]

    def successors(self, name: str, rings: int) -> tuple[str, ...]:
        """Return the nodes that the named node monitors for failures: its live successors on the hash rings."""
        return self._neighbors(name, rings, 1)

    def predecessors(self, name: str, rings: int) -> tuple[str, ...]:
        """Return the nodes that monitor the named node for failures: its live predecessors on the hash rings."""
        return self._neighbors(name, rings, -1)

    def _neighbors(self, name: str, rings: int, step: int) -> tuple[str, ...]:
        found: dict[str, None] = {}
        for number in range(rings):
            own = _ring_position(number, name)
            walk = self._roster.ring(number).walk(own, name, step)
            near = next((other for other in walk if self.present(other)), name)
            candidates = [other for other in (near, *self._extra) if other != name]
            distances = {
                step * (_ring_position(number, other) - own) % 2**64: other for other in candidates
            }
            if distances:
                found[distances[min(distances)]] = None
        return tuple(found)

    def sums(self) -> tuple[int, ...]:
        """Return a checksum for each hash bucket of the member list, for comparison with another node's list."""
        sums = list(self._roster.sums)
        for name, update in self._changed.items():
            before = self._roster.entries.get(name)
            sums[_bucket_of(name)] ^= update.digest() ^ (
                before.digest() if before is not None else 0
            )
        return tuple(sums)

    def parts(self, which: frozenset[int]) -> Iterator[MemberUpdate]:
        """Yield the membership updates of the nodes whose names fall into the given hash buckets."""
        if len(which) == BUCKETS:
            yield from self.known()
            return
        for update in self.known():
            if _bucket_of(update.name) in which:
                yield update

    def forget(self, before: float) -> None:
        """Remove the entries of nodes that died or left by time `before`.

        The addresses of dead nodes are kept, so that they can be contacted again after a network
        partition.
        """
        while self._tombstones:
            name, at = next(iter(self._tombstones.items()))
            if at > before:
                return
            del self._tombstones[name]
            known = self._changed.get(name)
            if known is None:
                continue
            if known.state == State.DEAD:
                self._lost[name] = known.address
            if name not in self._roster.entries:
                del self._changed[name]
        while len(self._lost) > MAX_DEAD_ADDRESSES:
            del self._lost[next(iter(self._lost))]

    def lost(self) -> tuple[MemberUpdate | Address, ...]:
        """Return the last membership update of each dead node or, if that has expired, the node's address."""
        tombstones = tuple(
            r
            for n in self._tombstones
            if (r := self._changed.get(n)) is not None and r.state == State.DEAD
        )
        return (*tombstones, *self._lost.values())

    def settle(self, now: float, quiet: float) -> None:
        """Compact the member list into a shared immutable snapshot once it has not changed for `quiet` seconds."""
        if not self._changed or self._tombstones or now - self.changed_at < quiet:
            return
        if any(r.state == State.SUSPECT for r in self._changed.values()):
            return  # A roster is shared, so it must not contain local suspicions.
        self._roster = get_shared_roster(
            {n: r for n in self.names() if (r := self.get(n)) is not None}, self.digest
        )
        self._changed = {}
        self._extra = []
        self._places = {}
