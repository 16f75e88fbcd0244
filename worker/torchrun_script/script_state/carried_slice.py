"""Loop-carried variables that steer the training of a script for torchrun: found by slices through its source.

A variable is *carried* if a round reads what an earlier one has left in it. `program_slice` says what *may* be:
right for what shall travel. A refusal needs more: so here a variable that a round gives a value before it reads it,
under whatever condition, is not suspected; and `carried_values` looks whether the suspects really differ.
"""

from __future__ import annotations

import ast
import contextlib
import dataclasses
import functools
import inspect
import re
from collections.abc import Iterator, Sequence
from types import FrameType, FunctionType
from typing import Any

import numpy as np
import torch

from reknit.worker.script import resolve_objects
from reknit.worker.script.expression_flow import Live, any_of, container
from reknit.worker.script.name_lookup import Key, Scope, aliases
from reknit.worker.script.program_slice import Flow, Slicer
from reknit.worker.script.resolve_objects import UNKNOWN, Variable
from reknit.worker.script.step_loop import Loop, Unread, is_at

from .table_aliases import Tables, is_array, written_by

_FORM = re.compile(r"len|shape|size|numel|nelement|n?dim|dtype|device|new_(zeros|ones|empty|full)|\w+_like")
"""What tells of a batch's form, and nothing of its numbers."""
_COLLECTIVE = re.compile(r"all_?(reduce|gather)\w*|reduce(_\w+)?|gather_\w+|broadcast(_object\w*)?")
_text = functools.cache(ast.unparse)
_REPLACES = frozenset({"copy_", "fill_", "zero_", "normal_", "uniform_", "random_", "fill", "clear", "copyto"})
_RANDOM = re.compile(r"rand\w*|choice|uniform")
_TABLE = 64 << 20
"""Bytes up to which an array is watched in the first steps though the source does not change it."""
_NOW_AND_THEN = re.compile(r"%|== 0|is None")
"""In a test: it holds in some rounds only, so the others read what was left."""


@dataclasses.dataclass(frozen=True, slots=True)
class Source:
    """Where a round gets its batch.

    Attributes:
        chain: the script's own iterators that it comes through, each with its line, the innermost first.
        line: file and line at which the loop's body asks for it; None: it is the loop's item.
        names: variables that the loop's function had when the first round began.
    """

    chain: Sequence[tuple[FrameType, int]]
    line: tuple[str, int] | None
    names: frozenset[str]


@dataclasses.dataclass(frozen=True, slots=True)
class Suspect:
    """A carried variable that may depend on which batches a worker has had."""

    variable: Variable
    of_batch: bool = False  # it is computed from a batch's numbers
    lags: bool = False  # a generator counts it behind its `yield`: in a round that is repeated, but not in the first
    later: bool = False  # it steers only what follows the loop
    unseen: bool = False  # an array that nothing in the source changes


class CarriedSlice(Slicer):
    """See the module; made while the script is in the loop that begins at `line` of `frame`.

    Its methods raise whatever an odd source leads to.
    """

    def __init__(self, frame: FrameType, line: int, source: Source) -> None:
        frames = list(resolve_objects.of_the_script(frame))[::-1]
        super().__init__(frames[0], {}, frames[1:])
        self.names: Tables = Tables(frames, {})
        self._frame, self._source, self._scope = frame, source, _scope(frame)
        self._training = next(one for one in _loops(frame, line) if one.lineno == line)
        self._scope.aliases = aliases(self._training)  # the round has not come to all of them yet
        self._fresh: Live = set()  # given a value before they are read
        self._batch: Live = set()
        self._feeds: Live = set()
        self._written: Live = set()
        self._in_forward: Live = set()
        self._counts: dict[Key, int] = {}  # with the line
        self._met: set[str] | None = None  # where values come from, if only they are followed
        self._now_and_then = self._draws = False
        self._reads: dict[int, Live | None] = {}  # by a module's id; None: it has effects
        self._effects = 0
        self._live: Live = set()
        self._after: Live = set()
        for name in ast.walk(self._training.target) if isinstance(self._training, ast.For) else ():
            if isinstance(name, ast.Name) and (key := self.names.key(name, self._scope)) is not None:
                self._feeds.add(key)
                if source.line is None and not isinstance(self.names.value(name, self._scope), int | float):
                    self._batch.add(key)

    def suspects(self) -> Iterator[Suspect]:
        """Yield them; to be gone through before anything else is asked."""
        self._round(self._live)
        self._round(self._live)  # what steers by way of another carried variable
        found = self._carried(self._live) & self._written - self._fresh
        for one in self._found(found):
            met = self._origins(one)
            if "collective" not in met and (met or (id(one.holder), one.name) in self._counts):
                yield Suspect(one, of_batch="batch" in met)
        for frame, line in self._source.chain:
            yield from self._of_iterator(frame, line)
        written = set(self._written)
        for one in self._found(self._carried(self._live) - written):
            if is_array(held := one.get()) and held.nbytes <= _TABLE:
                yield Suspect(one, unseen=True)
        for frame in self._frames:
            self._visits = 0
            with contextlib.suppress(Unread):  # too large: what is known of the loop itself holds all the same
                self._block(_loops(frame, frame.f_lineno)[:1], set(), _scope(frame), Flow())
        for one in self._found(self._carried(self._after) & written - self._live):
            if self._origins(one) - {"random"} == {"batch"}:
                yield Suspect(one, of_batch=True, later=True)

    def iterators(self) -> tuple[Variable, ...]:
        """Those that steer by `next(…)`, besides the one that gives the batches."""
        return self._found(self._carried(self._advanced & self._live) - self._written)

    def steering_variables(self, *, draws: bool) -> tuple[Variable, ...]:
        """All that may be carried and steer, but for a model's caches; also what the script `draws` batches from."""
        live = self._live | self._after
        if draws:
            self._draws = True
            self._round(live)
        return self._found(self._carried(live) - self._in_forward)

    def _carried(self, live: Live) -> Live:
        here = id(self._frame.f_globals if self._frame.f_code.co_name == "<module>" else self._frame)
        return {key for key in live - self._batch - self._feeds if key[0] != here or key[1] in self._source.names}

    def _round(self, live: Live) -> None:
        self._visits = 0
        self._block(self._training.body, live, self._scope, Flow(again=frozenset(live)))

    def _origins(self, one: Variable) -> set[str]:
        """What a round computes it from: "batch", "random", "collective"."""
        live, met = {(id(one.holder), one.name)}, set[str]()
        self._met = met
        try:
            self._round(live)
        finally:
            self._met = None
        return met | ({"batch"} if live & self._batch else set())

    def _of_iterator(self, frame: FrameType, line: int) -> Iterator[Suspect]:
        """Its counts that go into what it gives, or that the training reads."""
        loops, root, scope = _loops(frame, line), resolve_objects.node_of(frame.f_code), _scope(frame)
        if not isinstance(root, ast.FunctionDef):
            return
        self._counts, part, live = {}, loops[-1] if loops else root, set(self._live)
        for _ in range(2):
            self._block(part.body, live, scope, Flow(frozenset(live), frozenset(live), wanted=True))
        if isinstance(part, ast.For) and _name(part.iter) in {"enumerate", "range", "count", "zip"}:
            for name in getattr(part.target, "elts", [part.target]):
                if isinstance(self.names.value(name, scope), int) and (key := self.names.key(name, scope)):
                    self._counts[key] = part.lineno
        gives = [one.lineno for one in ast.walk(part) if isinstance(one, ast.Yield)]
        for one in self._found(live & self._counts.keys()):
            if isinstance(value := one.get(), int | float) or getattr(value, "ndim", None) == 0:
                behind = bool(gives) and self._counts[id(one.holder), one.name] > gives[-1]
                yield Suspect(one, lags=behind and self._source.line is not None)

    # -------------------------------------------------------------------------------- where it differs from `Slicer`

    def _loop(self, node: Loop, live: Live, scope: Scope, flow: Flow) -> bool:
        if node is not self._training:
            return super()._loop(node, live, scope, flow)
        self._after |= live
        live |= self._live
        return True

    def _statement(self, node: ast.stmt, live: Live, scope: Scope, flow: Flow) -> bool:
        match node:
            case ast.AugAssign(target=target, value=value):
                self._count(target, scope)
                if not isinstance(target, ast.Subscript) and self._changes(self.names.others(target, live, scope)):
                    super()._statement(node, live, scope, flow)
                    return self._read(value, live, scope, wanted=True) or True
            case ast.Assign(targets=[target], value=ast.BinOp(left=left)) if _text(left) == _text(target):
                self._count(target, scope)
        return super()._statement(node, live, scope, flow)

    def _count(self, target: ast.expr, scope: Scope) -> None:
        if key := self.names.key(target, scope) or self.names.key(container(target), scope):
            self._counts[key] = target.lineno

    def _choice(self, test: ast.expr, ways: Sequence[list[ast.stmt]], live: Live, scope: Scope, flow: Flow) -> bool:
        text, before = _text(test), self._now_and_then
        gives_up = re.search(r"is_?(nan|inf|finite)", text) is not None
        if self._met is not None or gives_up:
            test = ast.Constant(value=True)
        elif self._is_off(test, scope):
            ways = ways[1:]
        self._now_and_then = before or _NOW_AND_THEN.search(text) is not None
        counts = super()._choice(test, ways, live, scope, flow)
        self._now_and_then = before
        match test:
            case ast.Compare(ops=[ast.NotIn() | ast.In()], comparators=[cache]) if key := self.names.key(cache, scope):
                self._fresh.add(key)
        return counts

    def _is_off(self, test: ast.expr, scope: Scope) -> bool:
        """True for `args.adaptive`, if that option was not given."""
        match test:
            case ast.BoolOp(op=ast.And(), values=parts):
                return any(self._is_off(part, scope) for part in parts)
            case ast.Attribute(value=of) | ast.Compare(left=ast.Attribute(value=of), comparators=[ast.Constant()]):
                value = self.names.value(getattr(test, "left", test), scope)
                if _name(of) in {"args", "opt", "cfg", "config"} and isinstance(value, int | float | str | None):
                    match test:
                        case ast.Compare(ops=[ast.Eq()], comparators=[ast.Constant(value=wanted)]):
                            return value != wanted
                        case ast.Attribute() | ast.Compare(ops=[ast.Gt()], comparators=[ast.Constant(value=0)]):
                            return not value
        return False

    def _note_change(self, key: Key | None, *, in_place: bool = False) -> None:  # noqa: ARG002 - the base's signature
        if key is not None:
            self._written.add(key)
            self._effects += key in self.names.variables
            if any(code.co_name == "forward" for code, _, _ in self._active):
                self._in_forward.add(key)

    def _changes(self, keys: Live) -> bool:
        """These are changed under another name; False if there are none."""
        for key in keys:
            self._note_change(key)
        return bool(keys)

    def _assign(self, target: ast.expr, live: Live, scope: Scope) -> bool:
        own = self.names.key(target, scope)
        key = own or self.names.key(container(target), scope)
        if own is not None and isinstance(target, ast.Subscript):
            rate = super()._assign(ast.Subscript(ast.Constant(0), target.slice), live, scope)
            hit = rate or own in live
            live.discard(own)
            self._note_change(own)
        else:
            hit = key in live
            hit = (super()._assign(target, live, scope) and (self._met is None or key is None)) or hit
        others = self.names.others(target, live, scope) if own is None and isinstance(target, ast.Subscript) else set()
        if isinstance(target, ast.Subscript) and self._changes(others):
            hit = self._read(target.slice, live, scope, wanted=True) or True
        if key is not None:
            array = isinstance(self.names.value(container(target), scope), np.ndarray | torch.Tensor)
            if not self._now_and_then and (own is not None or not array or ":" in ast.unparse(target)):
                self._fresh |= {key, *others}
            if self._asks(target, scope):
                self._batch.add(key)
        return hit

    def _asks(self, node: ast.expr, scope: Scope) -> bool:
        return self._source.line == (scope.code.co_filename, getattr(node, "lineno", 0))

    def _read(self, node: ast.expr | None, live: Live, scope: Scope, wanted: bool) -> bool:
        if isinstance(node, ast.Yield):
            return self._read(node.value, live, scope, wanted=True)
        if node is None or (self._met is not None and _FORM.fullmatch(_name(node)) and not isinstance(node, ast.Name)):
            return False
        if wanted and (key := self.names.key(node, scope)) is not None:
            self._fresh.discard(key)
            live.add(key)
            if isinstance(node, ast.Subscript):
                return False
        return super()._read(node, live, scope, wanted)

    def _read_call(self, node: ast.Call, live: Live, scope: Scope, wanted: bool) -> bool:
        name, met = _name(node), set() if self._met is None else self._met
        given = {key for one in node.args if (key := self.names.key(one, scope)) is not None}
        inner = any(_name(one) == "next" for part in node.args for one in ast.walk(part))
        if self._asks(node, scope) and not inner and not self._draws:
            self._feeds |= given if name == "next" else set()
            met |= {"batch"} if wanted else set()
            return False
        gathers = name == "gather" and _name(getattr(node.func, "value", node)) == "accelerator"
        if (gathers or _COLLECTIVE.fullmatch(name)) and (wanted or given & live):
            met.add("collective")
            self._effects += 1
        if wanted and _RANDOM.fullmatch(name):
            met.add("random")
        if (table := written_by(node)) is not None:
            keys, method = self.names.others(table, live, scope), table is getattr(node.func, "value", None)
            keys |= set() if method else {key for key in live if key == self.names.key(container(table), scope)}
            if self._changes(keys):
                anew = name in _REPLACES or any(one.arg == "out" for one in node.keywords)
                self._fresh |= keys if anew and not self._now_and_then else set()
                parts = [one for one in (*node.args, *(k.value for k in node.keywords)) if one is not table]
                return any_of(self._read(one, live, scope, wanted=True) for one in parts) or True
        if isinstance(node.func, ast.Attribute) and name == "clear":
            return self._assign(node.func.value, live, scope)
        if isinstance(node.func, ast.Attribute) and name.endswith("_as"):
            return self._read(node.func.value, live, scope, wanted)
        return super()._read_call(node, live, scope, wanted)

    def _call(
        self, function: FunctionType, me: Any, node: ast.Call, live: Live, caller: Scope, *, wanted: bool
    ) -> bool:
        """A model is most of the source, and is come by many times: one that changes nothing is gone through once."""
        if function.__name__ == "forward" and id(me) not in self._reads and self._met is None:
            reads, effects, self._reads[id(me)] = set[Key](), self._effects, None
            super()._call(function, me, node, reads, caller, wanted=True)
            if effects == self._effects:
                self._reads[id(me)] = {key for key in reads & self.names.variables.keys() if key[0] != id(caller.frame)}
        known = self._reads.get(id(me)) if function.__name__ == "forward" else None
        if known is None:
            return super()._call(function, me, node, live, caller, wanted=wanted)
        if wanted:
            live |= known
            self._fresh -= known
        given = [*node.args, *(one.value for one in node.keywords)]
        return any_of(self._read(part, live, caller, wanted) for part in given) or wanted

    def _trains(self, function: ast.expr, scope: Scope) -> bool:
        scales = _name(function) == "loss_scaler"  # timm's, which calls backward itself
        if self._met is not None or not (scales or super()._trains(function, scope)):
            return False
        self._effects += 1
        # `correct.mul_(100)` under `no_grad` is no parameter, only because nobody knows what it is
        of = getattr(function, "value", None)
        return not (
            isinstance(of, ast.Call) and _name(function).endswith("_") and self.names.value(of, scope) is UNKNOWN
        )


def source_of(frames: Sequence[tuple[FrameType, int]], names: frozenset[str], *, drawn: bool, made_at: str) -> Source:
    """Return where a round gets its batch.

    Args:
        frames: the script's functions when it was asked for, with their lines, from the innermost to the loop's.
        names: see `Source`.
        drawn: it is the loop's item.
        made_at: `file:line` at which the script makes it itself; empty if a loader does.
    """
    if drawn:
        return Source(frames[:-1], None, names)
    codes = [frame.f_code for frame, _ in frames[:-1]]
    own = [n for n, code in enumerate(codes, 1) if code.co_flags & inspect.CO_GENERATOR or code.co_name == "__next__"]
    count = max(own, default=0)
    frame, line = frames[count]
    line = int(made_at.rpartition(":")[2]) if made_at and not count else line
    return Source(frames[:count], (frame.f_code.co_filename, line), names)


def _scope(frame: FrameType) -> Scope:
    return Scope(frame.f_code, frame.f_globals, frame)


def _loops(frame: FrameType, line: int) -> list[Loop]:
    """Those around a line, the outermost first."""
    root = resolve_objects.body_of(frame.f_code)
    return [one for one in ast.walk(root) if isinstance(one, ast.For | ast.While) and is_at(one, line)] if root else []


def _name(node: ast.AST) -> str:
    """Of a variable, an attribute, or what is called."""
    node = node.func if isinstance(node, ast.Call) else node
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else ""
