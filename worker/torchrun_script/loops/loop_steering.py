"""The loops of a script, as they run: which ones stand around a call, and how to go on with another round of one.

`rewrite_source` has the script's loops ask here for their items. A round can be left from wherever it has come to, and

    loop.again      items to be given once more, before new ones are drawn
    loop.skip       items that are drawn and not given
    loop.seek       the place where the loop is to go on, for a script that has begun later than others
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import itertools
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any, NoReturn

import msgspec

from reknit.core.errors import UsageError

from .rewrite_source import LoopPlace

DRAW: Any = object()
"""In `Loop.again`: not the same item but a new one from the chain, with the same number."""
_FIRST = 3
"""Rounds at the beginning of a loop that are told of, whichever loop it is."""
_OFTEN = 1000
"""Times that a loop was begun, after which it is none that training goes on in."""
_PLAIN = (int, float, str, bool, type(None))


class Continue(BaseException):
    """Leave this round of a loop; the script's own handlers have nothing to do with it."""


@dataclasses.dataclass(frozen=True, slots=True)
class Position:
    """Where a loop is.

    Attributes:
        loop: its id.
        count: items that it has given, this one included.
        value: the item if it is a plain value, else None.
        done: with that item; what comes next is the following one.
    """

    loop: str
    count: int
    value: int | float | str | None
    done: bool = False

    def same(self, other: Position) -> bool:
        """True if a script that is here need not go there."""
        if other.done:
            return False
        return self.value == other.value if other.value is not None else self.count == other.count


class Loop:
    """A `for` loop that is being run.

    Attributes:
        id: of its place in the source.
        item: what it has given last.
        count: how many it has drawn.
        watched: each of its rounds is told of.
        pulls: batches that were fetched for its items.
        made: that the script has made itself for them.
        stale: tells of an item just drawn whether it was made of a batch that was given only to get the one before it.
        past: what it has given; None: that is not noted.
        own: an `IteratorState`, if code of the script's stands between it and a loader.
        number: the next one of an outermost `enumerate`.
    """

    def __init__(self, id_: str, iterable: Iterable[Any], begins: Callable[[str, FrameType], None]) -> None:
        self.id = id_
        self.item: Any = None
        self.count = self.skip = self.pulls = self.made = 0
        self.watched = False
        self.past: list[Any] | None = None
        self.again: collections.deque[Any] = collections.deque()
        self.seek: Any = None  # a `Position`
        self.stale: Callable[[], bool] | None = None
        self.own: Any = None
        self._begins = begins
        self.number: int | None = None
        self.iterable = iterable
        if type(iterable) is enumerate:  # its numbers are those of the rounds, however often one is gone through
            rest: Any = iterable.__reduce__()
            self.iterable, self.number = rest[1]

    def items(self) -> Iterator[Any]:
        """What the script's loop goes through."""
        source = self._fresh(iter(self.iterable))
        while True:
            if self.seek is not None:
                source = self._found(source, self.seek)
                self.seek = None
            for drawn in self._drawn(source):
                self.count += 1
                item = drawn
                if self.number is not None:
                    item = self.number, drawn
                    self.number += 1
                if self.skip:
                    self.skip -= 1
                    continue
                self.item = item
                if self.watched or self.count <= _FIRST:
                    self._begins(self.id, sys._getframe().f_back)  # type: ignore[arg-type] # noqa: SLF001 - the script's
                if self.past is not None:
                    self.past.append(item)
                yield item
                while self.again:
                    item = self.again.popleft()
                    if item is DRAW:
                        item = next(source) if self.own is None else self.own.draw_again(source)
                        item = item if self.number is None else (self.number - 1 - len(self.again), item)
                    elif self.own is not None:
                        self.own.passed_by(self.count - len(self.again))
                    yield item
                if self.seek is not None:
                    break
            else:
                return

    def _drawn(self, source: Iterator[Any]) -> Iterator[Any]:
        with contextlib.suppress(StopIteration):
            while True:
                yield next(source) if self.own is None else self.own.draw(source, self.count + 1)

    def _fresh(self, source: Iterator[Any]) -> Iterator[Any]:
        for item in source:
            if self.stale is None or not self.stale():
                yield item

    @property
    def position(self) -> Position:
        """Where it is."""
        return Position(self.id, self.count, self.item if isinstance(self.item, _PLAIN) else None)

    def _found(self, source: Iterator[Any], to: Position) -> Iterator[Any]:
        """Go on so that the next item is the one that was sought.

        Raises:
            UsageError: the loop has no such item.
        """
        whole = self.iterable
        if isinstance(whole, range) and isinstance(to.value, int):  # also where the script's snapshot is newer
            self.count = to.count - 1 + to.done
            return iter(range(to.value + to.done * whole.step, whole.stop, whole.step))
        for drawn in source:
            there = drawn == to.value if to.value is not None else self.count + 1 >= to.count
            if there:
                self.count = to.count - 1 + to.done
                self.number = None if self.number is None else self.number + to.done
                return source if to.done else itertools.chain((drawn,), source)
            self.count += 1
            self.number = None if self.number is None else self.number + 1
        raise UsageError(
            f"the others are in round {to.count} of the loop at {self.id}"
            + (f", with {to.value!r}" if to.value is not None else "")
            + ", which does not come here",
            hint="the loop must give the same on each worker; remove snapshots that belong to another run",
        )


class Around(msgspec.Struct, frozen=True):
    """A loop that stands around a call.

    Attributes:
        place: in the source.
        frame: the function that it runs in.
        loop: None for a `while`.
        pulling: the call was made while the loop's next item was drawn, not in its body.
    """

    place: LoopPlace
    frame: FrameType
    loop: Loop | None
    pulling: bool


class Loops:
    """All loops of the script.

    Args:
        begins: told when a round begins: the loop's id, and the function's frame. Of a `for` loop that is not watched
            only the first rounds are told.
        starts: told when a `for` loop begins.

    Attributes:
        training: ids of the loops that training goes on in.
    """

    def __init__(self, begins: Callable[[str, FrameType], None], starts: Callable[[Loop], None]) -> None:
        self._begins, self._starts = begins, starts
        self._places: dict[str, dict[int, list[LoopPlace]]] = {}
        self._running: weakref.WeakValueDictionary[tuple[int, str], Loop] = weakref.WeakValueDictionary()
        self._target: tuple[str, int] | None = None
        self._then: Callable[[], None] = lambda: None
        self._runs: collections.Counter[str] = collections.Counter()
        self.training: frozenset[str] = frozenset()

    def learn(self, file: str, places: Iterable[LoopPlace]) -> None:
        """A module of the script's was compiled; these are its loops."""
        table: dict[int, list[LoopPlace]] = collections.defaultdict(list)
        for place in places:
            table[place.owner].append(place)
        for many in table.values():
            many.sort(key=lambda place: place.first, reverse=True)
        self._places[file] = dict(table)

    # ---------------------------------------------------------------------------------- called by the script's loops

    def loop(self, iterable: Iterable[Any], id_: str) -> Iterator[Any]:
        """See `rewrite_source`."""
        self._runs[id_] += 1
        if self._runs[id_] > _OFTEN and id_ not in self.training:  # in a function that makes samples, say
            return iter(iterable)
        loop = Loop(id_, iterable, self._begins)
        self._running[id(sys._getframe(1)), id_] = loop  # noqa: SLF001 - the function that the loop is in
        self._starts(loop)
        return loop.items()

    def round(self, id_: str) -> None:
        """See `rewrite_source`."""
        self._begins(id_, sys._getframe(1))  # noqa: SLF001

    def arrived(self, id_: str) -> bool:
        """True if this is the loop that `go_on` has named."""
        if self._target != (id_, id(sys._getframe(1))):  # noqa: SLF001
            return False
        then, self._target, self._then = self._then, None, lambda: None
        then()
        return True

    # ------------------------------------------------------------------------------------------------ for the driver

    def around(self, frame: FrameType | None) -> list[Around]:
        """The loops around a frame, the innermost first."""
        found: list[Around] = []
        drawn: Loop | None = None
        while frame is not None:
            code = frame.f_code
            if code is _ITEMS:
                drawn = frame.f_locals["self"]
            places = self._places.get(code.co_filename)
            inside = places and places.get(0 if code.co_name == "<module>" else code.co_firstlineno)
            if inside:
                line = frame.f_lineno  # it is counted anew each time
                for place in inside:
                    if place.first <= line <= place.last:
                        loop = None if place.repeats else self._running.get((id(frame), place.id))
                        if loop is not None or place.repeats:
                            found.append(Around(place, frame, loop, loop is not None and loop is drawn))
            frame = frame.f_back
        return found

    def go_on(self, one: Around, then: Callable[[], None] = lambda: None) -> NoReturn:
        """Leave everything inside a loop, and go on with its next round; `then` is called behind all `finally:`.

        Raises:
            Continue: always.
        """
        self._target, self._then = (one.place.id, id(one.frame)), then
        raise Continue(one.place.id)

    def check(self) -> None:
        """The script has called something: is it where it was sent?

        Raises:
            UsageError: it has caught what should have led it there.
        """
        if self._target is not None:
            raise UsageError(  # again and again: it may catch this one as well
                f"the script catches all exceptions inside the loop at {self._target[0]}, also those that are "
                "no errors",
                hint="write `except Exception:` in place of `except:` or `except BaseException:` there",
            )


_ITEMS = Loop.items.__code__


def swap(item: Any, old: Any, new: Any, *, own: bool = False) -> Any:
    """An item of a loop with another batch in it; `DRAW` if the old one is not in it.

    Likewise if an iterator of the script's `own` has put more than plain values beside it: it may be made of the batch.
    """
    if item is old:
        return new
    if type(item) in (tuple, list):
        parts = [swap(part, old, new, own=own) for part in item]
        beside = [was for was, part in zip(item, parts, strict=True) if part is DRAW]
        if len(beside) == len(parts) or (own and not all(isinstance(one, _PLAIN) for one in beside)):
            return DRAW
        return type(item)(was if part is DRAW else part for was, part in zip(item, parts, strict=True))
    return DRAW


class Unshared:
    """What a loop goes through that `gathering_loops` has cut: (False, batch), or (True, what is gathered of it)."""

    def __init__(self, loader: Any, *_: object) -> None:
        self.loader = loader

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[tuple[bool, Any]]:
        return ((False, batch) for batch in self.loader)
