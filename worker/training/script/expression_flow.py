"""Expressions of a script, gone back through: which variables their values depend on, and whether they train.

`live` is what matters from a place in the source on. Each method takes it back over an expression, and returns whether
that *counts*: trains, or gives a value to something live. Calls are followed into the functions of the script's own
that they reach; `program_slice` has the statements.
"""

from __future__ import annotations

import ast
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import CodeType, FrameType, FunctionType
from typing import Any

import torch

from . import resolve_objects
from .name_lookup import Key, Names, Scope, aliases
from .resolve_objects import UNKNOWN
from .step_loop import Unread

_MOST = 30_000
"""Visits to parts of the source after which the slice is given up: some 50 ms."""
_DEEPEST = 24
_RATES = frozenset({"lr", "momentum", "weight_decay", "betas"})
_REPLACES = frozenset({"copy_", "fill_", "zero_"})
"""Methods of tensors after which nothing is left of what was there."""
_MOVES = frozenset({"to", "cuda", "cpu", "pin_memory"})
"""Methods that bring a tensor to a device: which one is each worker's own business."""
_OF_TENSORS = frozenset({"data", "grad"})
"""Attributes by which a script changes parameters, or what they are trained by, itself."""
TRAINERS = (torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler, torch.amp.GradScaler)
CHANGES = frozenset({"add", "append", "appendleft", "clear", "discard", "extend", "fill", "insert", "pop", "popitem"})
CHANGES |= {"popleft", "remove", "reverse", "setdefault", "sort", "update"}
"""Methods that change what they are called on; those of tensors end with an underscore."""

Live = set[Key]


class Expressions(ABC):
    """Goes back through expressions.

    Args:
        frames: functions that are being run, the outermost first.
        roots: objects by a name that is the same in each process.
        outputs: whatever is read matters, not only what trains.

    Attributes:
        changed: variables that are given a value, or changed in place: in the loop over the micro-batches (`batch`;
            `gathered`: what was there before stays in it); outside of it, in each `step` or `sometimes`.
    """

    def __init__(self, frames: Sequence[FrameType], roots: Mapping[str, Any], *, outputs: bool) -> None:
        self.names = Names(frames, roots)  # looks up what names stand for
        self.changed: dict[str, Live] = {"batch": set(), "gathered": set(), "step": set(), "sometimes": set()}
        self._frames = frames
        self._outputs = outputs
        self._visits = 0
        self._active: list[tuple[CodeType, int, bool]] = []
        self._by_hand = 0
        self._in_batches, self._always = False, True
        self._read_outside: Live = set()
        self._advanced: Live = set()

    @abstractmethod
    def _function(self, body: Sequence[ast.stmt], live: Live, scope: Scope, *, wanted: bool) -> bool:
        """Go back through the body of a function, whose value is `wanted`."""

    def _visit(self) -> None:
        self._visits += 1
        if self._visits > _MOST:
            raise Unread("it is too large")

    def _assign(self, target: ast.expr, live: Live, scope: Scope) -> bool:
        """Something is given a value; what is replaced as a whole does not steer before that."""
        match target:
            case ast.Tuple(elts=parts) | ast.List(elts=parts):
                return any_of(self._assign(part, live, scope) for part in parts)
            case ast.Starred(value=value):
                return self._assign(value, live, scope)
            case ast.Subscript(value=value, slice=index):
                key = self.names.key(container(value), scope)
                self._note_change(key, in_place=True)
                rate = isinstance(index, ast.Constant) and index.value in _RATES
                hit = rate or key in live
                if hit:
                    self._read(index, live, scope, wanted=True)
                return hit
        key = self.names.key(target, scope)
        hit = key in live
        if key is not None:
            live.discard(key)
            self._note_change(key)
        if isinstance(target, ast.Attribute) and not hit:
            if target.attr in _OF_TENSORS:  # `p.grad /= scale`
                return True
            holder = self.names.value(target.value, scope)  # `model.dropout.p = 0.1`
            hit = isinstance(holder, torch.nn.Module) and resolve_objects.is_a_librarys(type(holder))
        return hit

    def _note_change(self, key: Key | None, *, in_place: bool = False) -> None:
        if key is not None:
            self.changed["batch" if self._in_batches else "step" if self._always else "sometimes"].add(key)
            if in_place and self._in_batches:
                self.changed["gathered"].add(key)

    def _read(self, node: ast.expr | None, live: Live, scope: Scope, wanted: bool) -> bool:  # noqa: PLR0911 - a kind each
        """An expression is evaluated; `wanted`: its value matters."""
        if node is None:
            return False
        self._visit()
        wanted = wanted or self._outputs
        match node:
            case ast.Name() | ast.Attribute():
                key = self.names.key(node, scope) if wanted else None
                if key is not None:
                    live.add(key)
                    self._read_outside |= {key} if not self._in_batches else set()
                if key is not None and isinstance(node, ast.Attribute):
                    self._read_property(node, live, scope)
                return isinstance(node, ast.Attribute) and self._read(node.value, live, scope, wanted)
            case ast.Call():
                return self._read_call(node, live, scope, wanted)
            case ast.Lambda(args=args, body=body):
                counts = self._read(body, live, scope, wanted)
                self._forget((argument.arg for argument in args.args), live, scope)
                return counts
            case ast.ListComp(generators=loops) | ast.SetComp(generators=loops) | ast.GeneratorExp(generators=loops):
                return self._comprehension([node.elt], loops, live, scope, wanted)
            case ast.DictComp(key=key_, value=value, generators=loops):
                return self._comprehension([key_, value], loops, live, scope, wanted)
            case ast.NamedExpr(target=target, value=value):
                hit = self._assign(target, live, scope) or wanted
                return self._read(value, live, scope, hit) or hit
        parts = [part for part in ast.iter_child_nodes(node) if isinstance(part, ast.expr)]
        return any_of(self._read(part, live, scope, wanted) for part in parts)

    def _read_property(self, node: ast.Attribute, live: Live, scope: Scope) -> None:
        holder = self.names.value(node.value, scope)
        function = resolve_objects.getter(holder, node.attr)
        if function is not None:
            self.names.path(node.value, holder, scope)
            self._call(function, holder, ast.Call(node, [], []), live, scope, wanted=True)

    def _comprehension(
        self, parts: Sequence[ast.expr], loops: Sequence[ast.comprehension], live: Live, scope: Scope, wanted: bool
    ) -> bool:
        counts = any_of(self._read(part, live, scope, wanted) for part in parts)
        for loop in reversed(loops):
            for test in loop.ifs:
                self._read(test, live, scope, wanted or counts)
            self._forget((n.id for n in ast.walk(loop.target) if isinstance(n, ast.Name)), live, scope)
            self._read(loop.iter, live, scope, wanted or counts)
        return counts

    def _forget(self, names: Iterable[str], live: Live, scope: Scope) -> None:
        for name in names:
            key = self.names.key(ast.Name(name), scope)
            if key is not None:
                live.discard(key)

    def _read_call(self, node: ast.Call, live: Live, scope: Scope, wanted: bool) -> bool:  # noqa: C901, PLR0912 - likewise
        function = node.func
        given = [*node.args, *(keyword.value for keyword in node.keywords if keyword.arg != "device")]
        holder = function.value if isinstance(function, ast.Attribute) else None
        if isinstance(function, ast.Name) and function.id in ("getattr", "setattr", "next"):
            known = self._builtin(function.id, node, live, scope, wanted=wanted)
            if known is not None:
                return known
        if isinstance(function, ast.Attribute) and function.attr in _MOVES:
            return self._read(function.value, live, scope, wanted)
        if self._trains(function, scope):
            for part in (holder, *given):
                self._read(part, live, scope, wanted=True)
            self._call_given(given, live, scope)
            scheduler = UNKNOWN if holder is None else self.names.value(holder, scope)
            if isinstance(scheduler, torch.optim.lr_scheduler.LRScheduler):  # `LambdaLR` has functions of the script's
                for one, me in resolve_objects.functions(scheduler):
                    self._call(one, me, ast.Call(function, [], []), live, scope, wanted=True)
            return True
        reached = list(resolve_objects.functions(self.names.value(function, scope)))
        if reached:
            if holder is not None:
                self.names.path(holder, self.names.value(holder, scope), scope)
            after, before = frozenset(live), []
            counts = False
            for one, me in reached:
                before.append(set(after))
                counts |= self._call(one, me, node, before[-1], scope, wanted=wanted)
            become(live, set().union(*before))
            return self._read(holder, live, scope, wanted) or counts
        if (
            isinstance(function, ast.Attribute)
            and function.attr in _REPLACES
            and self._assign(function.value, live, scope)
        ):
            return any_of(self._read(part, live, scope, wanted=True) for part in given) or True
        changes = False
        if isinstance(function, ast.Attribute) and (function.attr in CHANGES or function.attr.endswith("_")):
            key = self.names.key(container(function.value), scope)
            self._note_change(key, in_place=True)
            changes = key in live
        counts = self._call_given(given, live, scope) or changes  # `losses.append(loss)`
        read = set(self._read_outside)
        counts |= self._read(function, live, scope, wanted or changes)
        if changes:  # `cache.clear()` needs nothing of what is in it
            self._read_outside = read
        return any_of(self._read(part, live, scope, wanted or changes) for part in given) or counts

    def _builtin(self, does: str, node: ast.Call, live: Live, scope: Scope, *, wanted: bool) -> bool | None:
        """`getattr(self, f"weight_{name}")`, `setattr`, `next`; None: it is to be read as any other call."""
        if not node.args:
            return None
        holder = node.args[0]
        if does == "next":
            key = self.names.key(holder, scope)
            if wanted and key is not None and isinstance(self.names.value(holder, scope), Iterator):
                self._advanced.add(key)
            return None
        if len(node.args) == 1:
            return None
        attributes = [ast.Attribute(holder, name) for name in self.names.attributes(holder, node.args[1], scope)]
        if not attributes:
            return None
        if does == "getattr":
            return any_of(self._read(part, live, scope, wanted) for part in (*attributes, *node.args[1:]))
        known = len(attributes) == 1
        keys = {self.names.key(one, scope) for one in attributes}
        hit = self._assign(attributes[0], live, scope) if known else not keys.isdisjoint(live)
        return any_of(self._read(part, live, scope, hit) for part in node.args[1:]) or hit

    def _trains(self, function: ast.expr, scope: Scope) -> bool:
        name = function.attr if isinstance(function, ast.Attribute) else getattr(function, "id", "")
        if name in ("backward", "load_state_dict") or name.startswith("clip_grad"):
            return True
        if not isinstance(function, ast.Attribute):
            return False
        held = self.names.value(function.value, scope)
        if function.attr == "step":
            return isinstance(held, TRAINERS)
        # `with torch.no_grad(): p.mul_(0.9)`, `p.data.mul_(0.9)`: p is one of the parameters as far as can be seen
        by_hand = self._by_hand > 0 or getattr(function.value, "attr", "") in _OF_TENSORS
        return by_hand and name.endswith("_") and (held is UNKNOWN or isinstance(held, torch.nn.Parameter))

    def _is_no_grad(self, node: ast.expr, scope: Scope) -> bool:
        return isinstance(node, ast.Call) and any(
            self.names.value(node.func, scope) is one for one in (torch.no_grad, torch.inference_mode)
        )

    def _call_given(self, given: Iterable[ast.expr], live: Live, scope: Scope) -> bool:
        """A library is given functions of the script's: it calls them."""
        counts = False
        for part in given:
            value = self.names.value(part, scope)
            if isinstance(value, FunctionType):
                for one, me in resolve_objects.functions(value):
                    counts |= self._call(one, me, ast.Call(part, [], []), live, scope, wanted=False)
        return counts

    def _call(
        self, function: FunctionType, me: Any, node: ast.Call, live: Live, caller: Scope, *, wanted: bool
    ) -> bool:
        """Go back through a function of the script's."""
        code, source = function.__code__, resolve_objects.node_of(function.__code__)
        doing = (code, id(me), wanted)
        if source is None or doing in self._active or len(self._active) > _DEEPEST:
            return False
        names = [argument.arg for argument in (*source.args.posonlyargs, *source.args.args)]
        known: dict[str, Any] = {names.pop(0): me} if me is not None and names else {}
        given = dict(zip(names, node.args, strict=False)) | {k.arg: k.value for k in node.keywords if k.arg}
        for name, part in given.items():
            value = part.value if isinstance(part, ast.Constant) else self.names.value(part, caller)
            if value is not UNKNOWN:
                known[name] = value
                self.names.path(part, value, caller)
        frame = next((frame for frame in self._frames[1:] if frame.f_code is code), None)
        closure = dict(zip(code.co_freevars, function.__closure__ or (), strict=False))
        scope = Scope(code, function.__globals__, frame, closure, known, aliases(source))
        self.names.kept.append(scope)
        self._active.append(doing)
        by_hand = any(self._is_no_grad(one, scope) for one in getattr(source, "decorator_list", ()))
        self._by_hand += by_hand
        try:
            if isinstance(source, ast.Lambda):
                counts = self._read(source.body, live, scope, wanted)
            else:
                counts = self._function(source.body, live, scope, wanted=wanted)
        finally:
            self._active.pop()
            self._by_hand -= by_hand
        mine = {key for key in live if key[0] == id(frame or scope)}
        live -= mine
        used = {name for _, name in mine}
        others = [part for part in (*node.args, *(k.value for k in node.keywords)) if part not in given.values()]
        counts |= any_of(self._read(part, live, caller, name in used) for name, part in given.items())
        return any_of(self._read(part, live, caller, wanted or counts) for part in others) or counts


def container(node: ast.expr) -> ast.expr:
    """What `found["loss"][3]` is an item of."""
    while isinstance(node, ast.Subscript):
        node = node.value
    return node


def any_of(results: Iterable[bool]) -> bool:
    """As `any`, but all of them are gone through."""
    return True in list(results)


def become(live: Live, other: Iterable[Key]) -> None:
    """Let other variables be live."""
    other = set(other)
    live.clear()
    live |= other
