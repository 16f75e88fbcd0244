"""Whole numbers that an iterator of the script's own counts up as batches pass through it.

    def log_every(self, batches):
        for batch in batches:
            yield batch
            self.rounds += 1

They must count each round once. But a round that is repeated for another slot mostly passes the iterator by, so what it
has counted must not be put back; and where it is asked again, that must not count.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from types import GeneratorType
from typing import Any

from reknit.worker.script.resolve_objects import Variable
from reknit.worker.torchrun_script.loops.loop_steering import Loop

from . import script_variables

_WATCHED = 3
"""Items at the beginning of a loop that show what is counted."""


def watch(loop: Loop) -> None:
    """A loop begins: if code of the script's gives its items, see what that counts."""
    inner = (
        getattr(loop.iterable, "iterable", None) if type(loop.iterable).__name__.startswith("tqdm") else loop.iterable
    )
    method = getattr(type(inner), "__iter__", None)
    code = inner.gi_code if isinstance(inner, GeneratorType) else getattr(method, "__code__", None)
    if code is not None and script_variables.is_the_scripts(code.co_filename):
        loop.draw = _draw


def _draw(loop: Loop, source: Iterator[Any], again: bool) -> Any:
    if loop.stale is not None or not (again or loop.count < _WATCHED):  # what a prefetcher counts is how it works
        return next(source)
    found = ((one, one.get()) for one in script_variables.variables(sys._getframe()))  # noqa: SLF001 - the script's
    before = [(one, value) for one, value in found if type(value) is int]
    item = next(source)
    for one, value in before:
        if one.get() is not value:
            loop.counters[one.path] = one
            if again:
                one.set(value)
    return item


@contextlib.contextmanager
def spared(loop: Loop | None) -> Iterator[None]:
    """Whatever is put back in here, the counters of this loop's iterator stay."""
    counters: list[Variable] = [*loop.counters.values()] if loop is not None else []
    values = [one.get() for one in counters]
    yield
    for one, value in zip(counters, values, strict=True):
        one.set(value)
