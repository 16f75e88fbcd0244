"""What a script makes of a shard that a function has returned: `data = load().clone()`.

The calls that were open when a shard was really cut are noted. Only before something is run for other processes is
their source read, from each call up to where its function is by now, and the variables are looked up.
"""

from __future__ import annotations

import ast
import contextlib
import itertools
import re
import weakref
from collections.abc import Callable, Iterator, Sequence
from types import CodeType, FrameType
from typing import Any

import torch

from reknit.worker.script import resolve_objects, step_loop
from reknit.worker.script.resolve_objects import UNKNOWN

_OF_ALL = re.compile(r"len|size|numel|new_\w+|\w+_like|\w*(gather|reduce|broadcast)\w*")
"""Functions whose result holds nothing of one process's own."""
_Parts = frozenset[int | None]
"""Which items of a tuple are shards; None: the value as a whole."""
_WHOLE: _Parts = frozenset({None})
_NOTHING: _Parts = frozenset()


def is_data(value: Any) -> bool:
    """True for what may hold samples."""
    sized = hasattr(type(value), "__len__") and not isinstance(value, str | dict | torch.nn.Module)
    return sized and getattr(value, "ndim", 1) != 0


class OpenCall:
    """Where a function of the script's is; its variables are not kept alive."""

    def __init__(self, frame: FrameType) -> None:
        self.code, self.instruction, self.module = frame.f_code, frame.f_lasti, frame.f_globals
        self.owner: Callable[[], Any] = lambda: None
        if self.code.co_varnames[:1] == ("self",):
            with contextlib.suppress(TypeError):
                self.owner = weakref.ref(frame.f_locals.get("self"))


def copies(calls: Sequence[OpenCall], now: FrameType, function: CodeType, given: dict[str, Any]) -> Iterator[Any]:
    """Yield the data that were made of a shard.

    Args:
        calls: that were open when it was cut, the innermost first.
        now: the innermost frame.
        function, given: what is being called, and its arguments by name.
    """
    frames, parts = {one.f_code: one for one in resolve_objects.of_the_script(now)}, _WHOLE
    for call in calls:
        if parts and call.code.co_name not in {"<lambda>", "<listcomp>"}:
            flow = _Flow(call, parts, frames.get(call.code))
            yield from filter(is_data, [*map(flow.value, flow.names), *map(given.get, flow.arguments(function))])
            parts = flow.returned


class _Flow:
    """Forward through one function, from the call that gives these `parts` on."""

    def __init__(self, call: OpenCall, parts: _Parts, frame: FrameType | None) -> None:
        self.names: dict[str, _Parts] = {}
        self.returned = _NOTHING
        self._call, self._parts, self._frame = call, parts, frame
        _, line, _, column = next(itertools.islice(call.code.co_positions(), call.instruction // 2, None))
        self._end = line, column
        root = resolve_objects.body_of(call.code) or ast.Pass(lineno=0, end_lineno=0)
        around = [one for one in ast.walk(root) if isinstance(one, ast.stmt) and step_loop.is_at(one, line or 0)]
        for first in around[-1:]:
            for one in (first, *step_loop.following(call.code, first.lineno, first)):
                self._statement(one, always=True)

    def value(self, text: str) -> Any:
        """What `name` or `name.attribute` holds now."""
        (name, *attributes), call = text.split("."), self._call
        own = self._frame.f_locals if self._frame is not None else {"self": call.owner()}
        local = name in (*call.code.co_varnames, *call.code.co_cellvars, *call.code.co_freevars)
        found = (own if local else call.module).get(name, UNKNOWN)
        for one in attributes:
            found = resolve_objects.attribute(found, one)
        return found

    def arguments(self, function: CodeType) -> Iterator[str]:
        """Yield those of a function that are shards, if it is being called here."""
        names = [name for name in function.co_varnames[: function.co_argcount] if name != "self"]
        for call in resolve_objects.calls(self._call.code, self._frame.f_lineno) if self._frame else ():
            if _called(call) == function.co_name:
                given = [*zip(names, call.args, strict=False), *((one.arg or "", one.value) for one in call.keywords)]
                yield from (name for name, node in given if None in self._of(node))

    def _statement(self, node: ast.AST, *, always: bool) -> None:
        if self._frame is not None and getattr(node, "lineno", 0) >= self._frame.f_lineno:
            return
        match node:
            case ast.Assign(targets=[target, *_], value=value) | ast.AnnAssign(target, _, ast.expr() as value):
                self._assign(target, self._of(value), always=always)
            case ast.Return(value=ast.expr() as value):
                self.returned |= self._of(value)
            case ast.Expr(value=ast.Call(args=[first, *_]) as call) if re.search("reduce|broadcast", _called(call)):
                self._assign(first, _NOTHING, always=True)
            case ast.If() | ast.For() | ast.While() | ast.With() | ast.Try():
                for one in ast.iter_child_nodes(node):
                    self._statement(one, always=always and isinstance(node, ast.With))

    def _assign(self, target: ast.expr, parts: _Parts, *, always: bool) -> None:
        if isinstance(target, ast.Tuple):
            for number, one in enumerate(target.elts):
                self._assign(one, _WHOLE if number in parts else _NOTHING, always=always)
        elif parts:
            self.names[ast.unparse(target)] = parts
        elif always:
            self.names.pop(ast.unparse(target), None)

    def _of(self, node: ast.AST) -> _Parts:
        match node:
            case ast.Tuple(elts=items):
                return frozenset(number for number, one in enumerate(items) if self._of(one))
            case ast.Call() | ast.Subscript() | ast.ListComp() if (node.end_lineno, node.end_col_offset) == self._end:
                return self._parts
            case ast.Name() | ast.Attribute():
                held = self.value(text := ast.unparse(node))
                return self.names.get(text, _NOTHING) if held is UNKNOWN or is_data(held) else _NOTHING
            case ast.Subscript(value=whole, slice=ast.Constant(value=int() as number)):
                return _WHOLE if number in self._of(whole) else _NOTHING
            case ast.Call(func=function, args=args, keywords=keywords):
                of = [function.value] if isinstance(function, ast.Attribute) else []
                inside: list[ast.AST] = [] if _OF_ALL.fullmatch(_called(node)) else [*of, *args, *keywords]
            case _:
                inside = list(ast.iter_child_nodes(node))
        return _WHOLE if any(map(self._of, inside)) else _NOTHING


def _called(node: ast.Call) -> str:
    return ast.unparse(node.func).rpartition(".")[2]
