"""Variables of a script that are one table under several names: told by the live objects, not by the names."""

from __future__ import annotations

import ast
import collections
from typing import Any

import numpy as np
import torch

from reknit.worker.script import resolve_objects
from reknit.worker.script.expression_flow import CHANGES, Live, container
from reknit.worker.script.name_lookup import Key, Names, Scope

from .array_changes import addresses

_VIEWS = frozenset({"data", "T", "flat", "view", "reshape", "ravel", "numpy", "detach", "narrow", "t"})
_WRAPS = frozenset({"from_numpy", "asarray", "as_tensor"})
_WRITES_FIRST = frozenset({"at", "put", "copyto", "putmask", "place", "put_along_axis", "heappush", "insort"})


class Tables(Names):
    """`state["step"]` is a variable of its own, none of `state["loss"]`'s business; a view stands for its array."""

    def key(self, node: ast.expr, scope: Scope) -> Key | None:
        """See `Names`."""
        match node:
            case ast.Subscript(value=table, slice=ast.Constant(value=str() as name)):
                held = self.value(table, scope)
                return self._variable(held, name, ast.unparse(node)) if isinstance(held, dict) else None
        return super().key(node, scope)

    def value(self, node: ast.expr, scope: Scope) -> Any:
        """See `Names`."""
        if (whole := _viewed(node)) is not None and is_array(held := self.value(whole, scope)):
            return held
        key = self.key(node, scope) if isinstance(node, ast.Subscript) else None
        return super().value(node, scope) if key is None else self.variables[key].get()

    def others(self, node: ast.expr, live: Live, scope: Scope) -> Live:
        """Return the other `live` variables that change when this, or an item of it, is changed in place."""
        table = container(node)
        held = self.value(table, scope)
        some = held.values if isinstance(held, resolve_objects.Some) else (held,)
        tables = [one for one in some if is_array(one) or isinstance(one, list | dict | set | collections.deque)]
        keys = live & self.variables.keys() - {self.key(table, scope)} if tables else ()
        return {key for key in keys if any(_overlap(one, self.variables[key].get()) for one in tables)}


def written_by(call: ast.Call) -> ast.expr | None:
    """Return what a call of a library's function changes in place."""
    match call:
        case ast.Call(func=ast.Attribute(attr=name), args=[first, _, *_]) if name in _WRITES_FIRST:
            return first
        case ast.Call(keywords=[*_, ast.keyword(arg="out", value=out)]):
            return out
        case ast.Call(func=ast.Attribute(value=of, attr=name)) if name in CHANGES or name.endswith("_"):
            return of
    return None


def is_array(value: Any) -> bool:
    """True for plain arrays and tensors of numbers that are not trained."""
    if type(value) is torch.Tensor:
        return value.layout == torch.strided and not value.requires_grad and not value.is_meta
    return type(value) is np.ndarray and value.dtype.kind in "biuf"


def _viewed(node: ast.expr) -> ast.expr | None:
    match node:
        case ast.Call(func=ast.Attribute(attr=name), args=[whole]) if name in _WRAPS:
            return whole
        case ast.Call(func=ast.Attribute(whole, name)) | ast.Attribute(whole, name) if name in _VIEWS:
            return whole
        case ast.Subscript(value=whole, slice=index):
            plain = all(isinstance(one, ast.Slice | ast.Constant) for one in getattr(index, "elts", [index]))
            return whole if plain else None
    return None


def _overlap(one: Any, other: Any) -> bool:
    if one is other or not (is_array(one) and is_array(other)):
        return one is other
    (begin, end), (first, last) = addresses(one), addresses(other)
    return max(begin, first) < min(end, last)
