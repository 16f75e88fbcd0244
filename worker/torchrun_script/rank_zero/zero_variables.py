"""What process 0 alone comes to know: the best accuracy so far, the weights that had it, a history.

Only one worker does what stands under `if rank == 0:`. So that one sends what changes there along with a gradient, and
the others keep what is otherwise with them: for whoever takes its place, or stands in for it.
"""

from __future__ import annotations

import itertools
import re
import time
from collections.abc import Container
from types import FrameType
from typing import Any, Protocol

import torch

from reknit.core import msgpack_codec
from reknit.worker.process import script_misuse
from reknit.worker.script import value_snapshot
from reknit.worker.torchrun_script.script_state import script_variables
from reknit.worker.torchrun_script.script_state.script_variables import Kept

_SELDOM = 200
"""In mid epoch it may take one part in so many of the time."""

_FEW = 16
_ALONE = ""
"""In place of a path: those of variables that have got a value which is too large to be told."""

_OF_WORKER = re.compile(r"device|gpu|cuda|rank|(^|_)(host|port|pid)(_|$)", re.IGNORECASE)
"""Names of what differs because the worker is another one."""


class Ranks(Protocol):
    """What is asked of the one that knows who is who."""

    acted: bool
    changed: bool


class ZeroVariables:
    """See the module.

    Args:
        first: marks of the script's variables when training began.
        frame: where it goes through its batches.

    Attributes:
        due: process 0 is here, and may have changed something of its own since it was last sent.
        kept: path -> coded values there and here when it was told, of what is otherwise there than here.
    """

    def __init__(self, first: dict[str, object], frame: FrameType | None = None) -> None:
        self.due = False
        self._large = _large(frame)
        self._lacking: set[str] = set()  # process 0 alone has made them
        self.kept: dict[str, Any] = {}
        self._sent = first
        self._told: dict[str, Any] = {}  # from here, in this step
        self._at = self._took = 0.0
        self._ahead = self._awaited = False  # process 0 has told of the epoch's end already; it has yet to

    def look(self, ranks: Ranks, *, begins_epoch: bool) -> None:
        """A step begins: has process 0 changed anything here? That is looked at in each epoch, and now and then."""
        self._told = {}
        changed = ranks.changed and time.perf_counter() - self._at > _SELDOM * self._took
        if changed or (begins_epoch and ranks.acted):
            self.due, ranks.acted, ranks.changed = True, False, False
        self._awaited, self._ahead = begins_epoch and not self._ahead, False

    def export(self, kept: Kept | None, frame: FrameType | None) -> dict[str, Any]:
        """Return what has changed here since the last time, as it was when the round began."""
        self.due, self._at = False, time.perf_counter()
        with script_variables.as_it_was(kept, frame):
            before, self._sent = self._sent, {}
            changed = script_variables.export(frame, before, self._sent)
            if made := self._made(frame) - changed.keys():
                changed[_ALONE] = sorted(made)
        self._told, self._took = changed, time.perf_counter() - self._at
        return changed

    def _made(self, frame: FrameType | None) -> set[str]:
        """Variables that hold another module, or table of tensors, than when this was last asked."""
        before, self._large = self._large, _large(frame)
        return {path for path, one in self._large.items() if before.get(path) != one}

    def export_ahead(self, frame: FrameType, most: int) -> bytes:
        """Between two steps: the smallest of what has changed, in `most` bytes. The next `export` has all of it."""
        changed = script_variables.export(frame, self._sent)
        self._sent = self._sent | dict.fromkeys(changed)
        parts = sorted(map(msgpack_codec.pack, changed.items()), key=len)
        while len(data := msgpack_codec.pack(parts)) > most:
            parts.pop()
        return data

    def hear_ahead(self, data: bytes, frame: FrameType) -> None:
        """As `hear`, of what `export_ahead` gave."""
        self.hear(dict(map(msgpack_codec.unpack, msgpack_codec.unpack(data))), None, frame)
        self._ahead = True

    def hear(self, told: dict[str, Any], kept: Kept | None, frame: FrameType | None) -> None:
        """Process 0 has these values, elsewhere, at the same place of the script."""
        if told == self._told and not self.kept:
            return
        with script_variables.as_it_was(kept, frame):
            here, self._awaited = _values(frame, told), False
            if _ALONE in told and told != self._told:
                self._lacking |= set(told[_ALONE]) - self._made(frame)
            for path, coded in (pair for pair in told.items() if pair[0] != _ALONE):
                self.kept.pop(path, None)
                same = path in here and _same(here[path], value_snapshot.decoded(coded))
                if not same and not _OF_WORKER.search(path.rpartition(".")[2]):
                    self.kept[path] = coded, value_snapshot.encode(here[path], path) if path in here else None

    def now(self, frame: FrameType | None) -> dict[str, Any]:
        """Path -> coded value of what is otherwise with process 0, with all that has changed here since it was told."""
        here, found = _values(frame, self.kept) if self.kept else {}, {}
        for path, (theirs, base) in self.kept.items():
            found[path] = theirs
            if base is not None and path in here and value_snapshot.encode(here[path], path) != base:
                value = merged(value_snapshot.decoded(base), value_snapshot.decoded(theirs), here[path])
                found[path] = value_snapshot.encode(value, path)
        return {path: coded for path, coded in found.items() if coded is not None}

    def take_over(self, frame: FrameType | None) -> None:
        """This worker does from now on what process 0 does."""
        if self.kept and self._awaited:
            script_misuse.tell("zero", "rank 0 was lost at the end of an epoch: what it alone notes there is missing")
        for path in sorted(self._lacking):
            script_misuse.tell(
                path,
                f"rank 0 is away, and with it what it alone has put into {path}, which is too large to go along: here "
                "that is an older value, or none. Let all processes keep it, or save it in a file",
            )
        self._lacking.clear()
        if self.kept:
            script_variables.take_over(frame, self.now(frame))
            self.kept = {}
        # the others know these values: one that goes back to what it was here before (a patience) is a change
        now = script_variables.marks(frame)
        self._sent = {path: mark for path, mark in self._sent.items() if now.get(path, mark) == mark}


def merged(base: Any, theirs: Any, ours: Any) -> Any:
    """Three-way merge: process 0 had `theirs` when we had `base`. Where both differ from that, ours is the newer."""
    if _same(ours, base):
        return theirs
    if all(isinstance(one, dict) for one in (base, theirs, ours)):
        both = {key: merged(base[key], theirs[key], ours[key]) for key in ours if key in base and key in theirs}
        return {**ours, **{key: theirs[key] for key in theirs if key not in base and key not in ours}, **both}
    if all(isinstance(one, list) for one in (base, theirs, ours)):
        if _same(ours[: len(base)], base):
            return theirs + ours[len(base) :]
        if len(base) == len(theirs) == len(ours):
            return list(map(merged, base, theirs, ours))
    return ours


def _same(one: Any, other: Any) -> bool:
    return value_snapshot.mark(one) == value_snapshot.mark(other)


def _large(frame: FrameType | None) -> dict[str, int]:
    """Path -> id of modules, and of tables of tensors."""
    held = ((one.path, one.get()) for one in script_variables.every(frame))
    return {path: id(one) for path, one in held if isinstance(one, torch.nn.Module) or _is_a_state_dict(one)}


def _is_a_state_dict(value: Any) -> bool:
    pairs = itertools.islice(value.items(), _FEW) if isinstance(value, dict) else ()
    return any(isinstance(one, torch.Tensor) and str(name).endswith("weight") for name, one in pairs)


def _values(frame: FrameType | None, paths: Container[str]) -> dict[str, Any]:
    return {one.path: one.get() for one in script_variables.variables(frame) if one.path in paths}
