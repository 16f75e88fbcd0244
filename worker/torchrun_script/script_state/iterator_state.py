"""What an iterator of the script's own changes as batches pass through it, when rounds are repeated for another slot.

    def log_every(self, batches):
        for batch in batches:
            yield batch
            self.rounds += 1

If it hands the batch on as it is, a repeated round passes it by: what it changed between the step's rounds is done
again. If it reads or changes the batch it has to be asked again: then, at the moment when it asks the loader,
all is put back to what it was when it did so the first time, its own variables too.
"""

from __future__ import annotations

import ast
import gc
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import FrameType
from typing import Any

from reknit.core.errors import UsageError
from reknit.worker.script import resolve_objects
from reknit.worker.torchrun_script.loops.loop_steering import DRAW, Around, Loop, swap

from . import script_variables

_COUNTS = (enumerate, itertools.islice, itertools.count, type(iter(range(0))))
"""Iterators that count where nothing can be put back."""


class IteratorState:
    """That of one `for` loop over batches; see `Loop.own`."""

    def __init__(self) -> None:
        self.in_step = False  # the step has further rounds
        self._changes: dict[int, Callable[[], None]] = {}
        self._kept: script_variables.Kept | None = None
        self._loops: list[tuple[Around, int, int | None]] = []
        # a newcomer has the others' values only behind its first item, and `rewind` goes back to before that
        self.correction: Callable[[], None] | None = None
        self._rewound = False

    def draw(self, source: Iterator[Any], count: int) -> Any:
        """Return the loop's item of this number."""
        if not self.in_step:
            return next(source)
        before = script_variables.keep(sys._getframe())  # noqa: SLF001 - the script's frames are around this one
        item = next(source)
        if self.in_step:
            self._changes[count] = script_variables.changes(before)
        return item

    def draw_again(self, source: Iterator[Any]) -> Any:
        """Return the item of a round that is repeated."""
        self._rewound = False
        item = next(source)
        self._correct()
        return item

    def _correct(self) -> None:
        if self._rewound and self.correction is not None:
            self.correction()

    def passed_by(self, count: int) -> None:
        """That item is given once more, with another batch in it."""
        if count in self._changes:
            self._changes[count]()

    def begin_step(self, inside: list[Around]) -> None:
        """The loader is asked for a step's first batch, from within these loops of the iterator."""
        self.in_step, self._changes, self.correction = False, {}, None
        self._kept = script_variables.keep(sys._getframe())  # noqa: SLF001 - as above
        self._loops = [(one, one.loop.count, one.loop.number) for one in inside if one.loop is not None]

    def rewind(self) -> None:
        """It is asked for that of another slot. Raises UsageError: the iterator has counted that for good."""
        self._rewound = True
        for one, count, number in self._loops:
            assert one.loop is not None
            if not one.pulling and one.loop.count != count:
                raise _counted(one.loop)
            check_repeatable(one.loop)
            one.loop.count, one.loop.number = count, number
        if self._kept is not None:
            script_variables.put_back(self._kept)


def frames_between(at: Around) -> list[FrameType]:
    """The script's functions through which this loop has come here, the innermost first."""
    found, frame = [], sys._getframe().f_back  # noqa: SLF001 - as above
    while frame is not None and frame is not at.frame:
        if script_variables.OWN_FILE[frame.f_code.co_filename]:
            found.append(frame)
        frame = frame.f_back
    return found


def begin_step(at: Around, around: list[Around]) -> None:
    """The loader is asked for what may be a step's first batch: see whether that is by code of the script's."""
    if at.loop is not None and at.pulling and at.loop.stale is None and frames_between(at):
        at.loop.own = at.loop.own or IteratorState()
        at.loop.own.begin_step(around[: around.index(at)])


def reads_batch(loop: Loop | None, chain: Sequence[tuple[FrameType, int]], given: Iterable[tuple[Any, Any]]) -> bool:
    """True if a loop's iterators do more with a batch than hand it on: count its tokens, or change it in place.

    Args:
        loop: over the batches.
        chain: see `Source`.
        given: its items so far, each with the batch.
    """
    batch = list(given)[-1][1]
    for frame, _ in chain:
        names = {name for name, value in frame.f_locals.items() if swap(value, batch, None) is not DRAW}
        source = resolve_objects.node_of(frame.f_code)
        if source is None:  # a generator expression
            return True
        parts = list(ast.walk(source))
        gives = [one.value for one in parts if isinstance(one, ast.Yield | ast.Return)]
        gives += [part for one in gives if isinstance(one, ast.Tuple) for part in one.elts]
        for one in parts:
            if (
                isinstance(one, ast.Name)
                and isinstance(one.ctx, ast.Load)
                and one.id in names | {"map"}
                and one not in gives
            ):
                return True
    return loop is not None and any(isinstance(one, map) for one in _iterators(loop))


def check_repeatable(loop: Loop) -> None:
    """The loop will draw several items for one round. Raises UsageError: they would be counted."""
    if any(isinstance(one, _COUNTS) for one in _iterators(loop)):
        raise _counted(loop)


def _iterators(loop: Loop) -> Iterator[Any]:
    todo: list[Any] = [loop.iterable]
    while todo:
        yield (one := todo.pop())
        if isinstance(one, enumerate):
            todo += gc.get_referents(one)[:1]
        elif isinstance(one, zip | map):
            todo += next((held for held in gc.get_referents(one) if isinstance(held, tuple)), ())
        elif type(one).__name__.startswith("tqdm"):
            todo.append(getattr(one, "iterable", None))


def _counted(loop: Loop) -> UsageError:
    return UsageError(
        f"the loop at {loop.id} counts batches that are changed on their way from the loader, and a worker needs "
        "several for one round",
        hint="change the batch in the body of the training loop, or count by an outermost enumerate(…); or start the "
        "script with `reknit run --restart`",
    )
