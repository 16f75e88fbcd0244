"""The member list: updates about members, the observer rings, and one node's view of all members.

The state of a member is the tuple (epoch, incarnation, state), which is compared in this order and only grows. The
epoch is the start time of the member's process. Only the member itself raises its incarnation, to refute a suspicion.
Two views therefore merge by taking the greater update for each member, in any order and any number of times.

A `View` consists of a `Roster` and the updates received since. A roster is immutable, and views in one process that
have the same digest share it. A simulation of ten thousand nodes thus stores the names and computes the rings once.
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

PARTS: Final = 64  # parts of a view that are compared by digest
REMEMBERED = 4096  # members held for dead whose addresses are kept, to knock at


class State(enum.IntEnum):
    """What is said of a member, the stronger statement last."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class Rumour(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A statement about a member."""

    name: str  # the member
    epoch: int  # number of its process, greater for a later one of its name, or at its address
    incarnation: int  # how often this process has refuted
    state: int  # a `State`
    host: str  # where it listens
    port: int  # where it listens
    by: str = ""  # who says so

    @property
    def address(self) -> Address:
        """Where the member listens."""
        return self.host, self.port

    @property
    def rank(self) -> tuple[int, int, int]:
        """What decides which of two statements holds."""
        return self.epoch, self.incarnation, self.state

    @property
    def present(self) -> bool:
        """True if the member is there, suspected or not."""
        return self.state <= State.SUSPECT

    @property
    def size(self) -> int:
        """Bytes it takes in a packet, at most; names of nodes are ASCII."""
        return len(self.name) + len(self.host) + len(self.by) + 32

    def digest(self) -> int:
        """64 bits of who is there and in which life; 0 for who is not.

        Suspicion is left out: it comes and goes, and views shall be compared by what lasts.
        """
        if not self.present:
            return 0
        return xxhash.xxh3_64_intdigest(f"{self.name}/{self.epoch}/{self.incarnation}/{self.host}/{self.port}".encode())


def said(of: Rumour, state: State, by: str) -> Rumour:
    """Return what `by` says of a member in the life and incarnation of `of`."""
    return Rumour(of.name, of.epoch, of.incarnation, int(state), of.host, of.port, by)


def newer(rumour: Rumour, than: Rumour | None) -> bool:
    """True if it holds instead of the other one."""
    return than is None or rumour.rank > than.rank


def _part_of(name: str) -> int:
    """In which part of a view a member is."""
    return xxhash.xxh3_64_intdigest(name.encode()) % PARTS


def _place_in(ring: int, name: str) -> int:
    """Where a member stands in a ring: the same for everybody, and drawn by nobody."""
    return xxhash.xxh3_64_intdigest(name.encode(), seed=ring + 1)


class Ring:
    """One ring over the present members of a roster: names in the order of their places."""

    __slots__ = ("_at", "names", "places")

    def __init__(self, number: int, names: Iterable[str]) -> None:
        ordered = sorted((_place_in(number, name), name) for name in names)
        self.places = [place for place, _ in ordered]
        self.names = [name for _, name in ordered]
        self._at = {name: i for i, name in enumerate(self.names)}

    def walk(self, place: int, name: str, step: int) -> Iterator[str]:
        """Members from a place on (`step` 1) or backwards (-1), once round, `name` itself left out."""
        at = self._at.get(name)
        if at is None:
            at = bisect.bisect_right(self.places, place) - 1 if step > 0 else bisect.bisect_left(self.places, place)
        for i in range(1, len(self.names) + 1):
            other = self.names[(at + step * i) % len(self.names)]
            if other != name:
                yield other


class Roster:
    """Present members, shared and never changed."""

    __slots__ = ("__weakref__", "_places", "_rings", "digest", "entries", "names", "sums")

    def __init__(self, entries: Mapping[str, Rumour]) -> None:
        self.entries = dict(entries)  # name -> the statement that holds
        self.names = tuple(sorted(self.entries))  # sorted
        sums = [0] * PARTS
        for rumour in self.entries.values():
            sums[_part_of(rumour.name)] ^= rumour.digest()
        self.sums = tuple(sums)  # digest of each part
        self.digest = 0  # of all entries
        for part in sums:
            self.digest ^= part
        self._rings: dict[int, Ring] = {}
        self._places: dict[tuple[str, int], str] | None = None

    def ring(self, number: int) -> Ring:
        """Return one of the rings."""
        found = self._rings.get(number)
        if found is None:
            found = self._rings[number] = Ring(number, self.names)
        return found

    def named_at(self, host: str, port: int) -> str | None:
        """Who listens there."""
        if self._places is None:
            self._places = {(r.host, r.port): r.name for r in self.entries.values()}
        return self._places.get((host, port))


_known: WeakValueDictionary[int, Roster] = WeakValueDictionary()


def shared(entries: Mapping[str, Rumour], digest: int) -> Roster:
    """Return the roster of these present members; the same object for the same digest."""
    found = _known.get(digest)
    if found is not None and len(found.entries) == len(entries):
        return found
    made = Roster(entries)
    _known[made.digest] = made
    return made


class View:
    """Members and their states; statements only ever get newer."""

    def __init__(self, roster: Roster | None = None) -> None:
        self._roster = roster if roster is not None else shared({}, 0)
        self._changed: dict[str, Rumour] = {}
        self._extra: list[str] = []  # present and not in the roster
        self._buried: dict[str, float] = {}  # name -> when it was held for gone, in this order
        self._lost: dict[str, Address] = {}  # the dead, for knocking
        self._places: dict[Address, str] = {}
        self.digest = self._roster.digest  # 64 bits of who is there; equal views have equal ones
        self.size = len(self._roster.names)  # members that are there, suspected or not
        self.version = 0  # grows when somebody comes or goes
        self.changed_at = 0.0

    def get(self, name: str) -> Rumour | None:
        """What holds about a member, None if nothing is known."""
        return self._changed.get(name) or self._roster.entries.get(name)

    def present(self, name: str) -> bool:
        """True if the member is there, suspected or not."""
        found = self.get(name)
        return found is not None and found.present

    def put(self, rumour: Rumour, now: float) -> bool:
        """Take a statement in; return False if what is known is as new. News of the end of a stranger are no news."""
        before = self.get(rumour.name)
        if not newer(rumour, before) or (before is None and not rumour.present):
            return False
        was = before is not None and before.present
        self._changed[rumour.name] = rumour
        self.digest ^= rumour.digest() ^ (before.digest() if before is not None else 0)
        if rumour.present:
            self._buried.pop(rumour.name, None)
            self._lost.pop(rumour.name, None)
            self._places[rumour.address] = rumour.name
        else:
            self._buried.setdefault(rumour.name, now)
        if was != rumour.present:
            self._count(rumour, now)
        return True

    def _count(self, rumour: Rumour, now: float) -> None:
        self.version += 1
        self.changed_at = now
        outside = rumour.name not in self._roster.entries
        if rumour.present:
            self.size += 1
            if outside:
                self._extra.append(rumour.name)
        else:
            self.size -= 1
            if outside and rumour.name in self._extra:
                self._extra.remove(rumour.name)

    def named_at(self, address: Address) -> str | None:
        """Who of those who are there listens at an address."""
        name = self._places.get(address) or self._roster.named_at(*address)
        if name is None or not self.present(name):
            return None
        held = self.get(name)
        return name if held is not None and held.address == address else None

    def names(self) -> Iterator[str]:
        """All who are there."""
        for name in self._roster.names:
            found = self._changed.get(name)
            if found is None or found.present:
                yield name
        yield from self._extra

    def known(self) -> Iterator[Rumour]:
        """All that is held, the gone included as long as they are remembered."""
        for name, rumour in self._roster.entries.items():
            if name not in self._changed:
                yield rumour
        yield from self._changed.values()

    def count(self) -> int:
        """Places to draw from with `at`; some may be of members that are gone."""
        return len(self._roster.names) + len(self._extra)

    def at(self, index: int) -> str:
        """Return the name at a place; ask `present` then."""
        names = self._roster.names
        return names[index] if index < len(names) else self._extra[index - len(names)]

    def successors(self, name: str, rings: int) -> tuple[str, ...]:
        """Return whom a member watches: the next one that is there in each ring, each once."""
        return self._neighbours(name, rings, 1)

    def predecessors(self, name: str, rings: int) -> tuple[str, ...]:
        """Return who watches a member."""
        return self._neighbours(name, rings, -1)

    def _neighbours(self, name: str, rings: int, step: int) -> tuple[str, ...]:
        found: dict[str, None] = {}
        for number in range(rings):
            mine = _place_in(number, name)
            walk = self._roster.ring(number).walk(mine, name, step)
            near = next((other for other in walk if self.present(other)), name)
            there = [other for other in (near, *self._extra) if other != name]
            ways = {step * (_place_in(number, other) - mine) % 2**64: other for other in there}
            if ways:
                found[ways[min(ways)]] = None
        return tuple(found)

    def sums(self) -> tuple[int, ...]:
        """Digest of each part."""
        sums = list(self._roster.sums)
        for name, rumour in self._changed.items():
            before = self._roster.entries.get(name)
            sums[_part_of(name)] ^= rumour.digest() ^ (before.digest() if before is not None else 0)
        return tuple(sums)

    def parts(self, which: frozenset[int]) -> Iterator[Rumour]:
        """Statements in some of the parts."""
        if len(which) == PARTS:
            yield from self.known()
            return
        for rumour in self.known():
            if _part_of(rumour.name) in which:
                yield rumour

    def forget(self, before: float) -> None:
        """Drop what was said of the gone up to then; addresses of the dead are kept a little longer, to knock at."""
        while self._buried:
            name, at = next(iter(self._buried.items()))
            if at > before:
                return
            del self._buried[name]
            held = self._changed.get(name)
            if held is None:
                continue
            if held.state == State.DEAD:
                self._lost[name] = held.address
            if name not in self._roster.entries:
                del self._changed[name]
        while len(self._lost) > REMEMBERED:
            del self._lost[next(iter(self._lost))]

    def lost(self) -> tuple[Rumour | Address, ...]:
        """Who is held for dead: the statement, or once that is forgotten, the address."""
        buried = tuple(r for n in self._buried if (r := self._changed.get(n)) is not None and r.state == State.DEAD)
        return (*buried, *self._lost.values())

    def settle(self, now: float, quiet: float) -> None:
        """Make a roster of what is held, once nobody has come or gone for so many seconds."""
        if not self._changed or self._buried or now - self.changed_at < quiet:
            return
        if any(r.state == State.SUSPECT for r in self._changed.values()):
            return  # a roster is what others hold too
        self._roster = shared({n: r for n in self.names() if (r := self.get(n)) is not None}, self.digest)
        self._changed, self._extra, self._places = {}, [], {}
