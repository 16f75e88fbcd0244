"""Names in the source of a script, and the live objects that they stand for, without running any of it."""

from __future__ import annotations

import ast
import ctypes
import dataclasses
import functools
import inspect
import linecache
import sys
from collections.abc import Iterator, Mapping
from types import CellType, CodeType, FrameType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

import torch

from reknit.worker.process import script_snapshot

UNKNOWN: Any = object()
"""The value of what cannot be looked up without running something."""
Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_DEEPEST = 4
_MOST = 200


@dataclasses.dataclass(frozen=True, slots=True)
class Some:
    """One of several values: what a loop's variable stands for."""

    values: tuple[Any, ...]


@dataclasses.dataclass(frozen=True, eq=False, slots=True)
class Variable:
    """A variable of the script's, or an attribute of an object of its own."""

    path: str  # where it is, the same in each process that runs the script: `n`, `main().n`, `dataset.level`
    holder: Any  # the frame, namespace, cell or object that it is in
    name: str  # its name there

    def get(self) -> Any:
        """Return its value; `UNKNOWN` if it has none."""
        match self.holder:
            case FrameType():
                return self.holder.f_locals.get(self.name, UNKNOWN)
            case CellType():
                return contents(self.holder)
            case dict():
                return self.holder.get(self.name, UNKNOWN)
            case _:
                return attribute(self.holder, self.name)

    def set(self, value: Any) -> None:
        """Give it another value; also to a local variable of a function that is being run."""
        match self.holder:
            case FrameType():
                self.holder.f_locals[self.name] = value
                if sys.version_info < (3, 13):  # there `f_locals` is a copy, which has to be written back
                    ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self.holder), ctypes.c_int(0))
            case CellType():
                self.holder.cell_contents = value
            case dict():
                self.holder[self.name] = value
            case torch.nn.Module() | type():
                setattr(self.holder, self.name, value)
            case _:  # as it is kept: a frozen dataclass has an opinion on that
                object.__setattr__(self.holder, self.name, value)


def contents(cell: CellType) -> Any:
    """What is in a closure's cell."""
    try:
        return cell.cell_contents
    except ValueError:  # a variable that has no value yet
        return UNKNOWN


def attribute(holder: Any, name: str) -> Any:  # noqa: PLR0911 - a kind each
    """An attribute as it is kept; properties and `__getattr__` of the script's are not run."""
    if isinstance(holder, torch.nn.Module):
        for held in (holder._modules, holder._parameters, holder._buffers):  # noqa: SLF001 - they are kept there
            if name in held:
                return held[name]
    found = inspect.getattr_static(holder, name, UNKNOWN)
    if isinstance(found, FunctionType) and not isinstance(holder, ModuleType | type):
        # `self.loader = default_loader` is no method
        return found if getattr(holder, "__dict__", {}).get(name) is found else MethodType(found, holder)
    if isinstance(found, staticmethod):
        return found.__func__
    if isinstance(found, classmethod):
        return MethodType(found.__func__, holder if isinstance(holder, type) else type(holder))
    if isinstance(found, MemberDescriptorType) and not isinstance(holder, type):  # `__slots__`
        try:
            return found.__get__(holder)
        except AttributeError:  # it has no value yet
            return UNKNOWN
    return UNKNOWN if hasattr(type(found), "__get__") and not isinstance(found, FunctionType | type) else found


def getter(holder: Any, name: str) -> FunctionType | None:
    """Return the script's function behind a property; None: it is none."""
    found = inspect.getattr_static(type(holder), name, None)
    function = found.fget if isinstance(found, property) else None
    return function if isinstance(function, FunctionType) and node_of(function.__code__) is not None else None


def functions(value: Any) -> Iterator[tuple[FunctionType, Any]]:  # noqa: C901, PLR0912 - a kind each
    """Yield the script's functions that a call of `value` reaches, each with its `self`, None if it has none.

    What a library has made (`nn.Sequential`, `transforms.Compose`) is looked into.
    """
    seen: set[int] = set()
    found: set[tuple[CodeType, int]] = set()
    todo = [(value, 0)]
    while todo and len(seen) < _MOST:
        one, depth = todo.pop()
        if one is UNKNOWN or id(one) in seen:
            continue
        seen.add(id(one))
        match one:
            case FunctionType():
                plain, me = inspect.unwrap(one), None
            case MethodType(__self__=type() as kind) if issubclass(kind, torch.autograd.Function):
                todo += [(attribute(kind, name), depth) for name in ("forward", "backward")]  # by `apply`
                continue
            case MethodType():
                plain, me = inspect.unwrap(one.__func__), one.__self__
            case functools.partial():
                todo.append((one.func, depth))
                continue
            case Some():
                todo += [(item, depth) for item in one.values]
                continue
            case type() | ModuleType():
                continue
            case _:
                called = getattr(type(one), "forward" if isinstance(one, torch.nn.Module) else "__call__", None)
                plain, me = inspect.unwrap(called) if isinstance(called, FunctionType) else None, one
                if isinstance(one, torch.nn.Module):
                    todo += [(hook, depth + 1) for hook in _hooks(one)]
        if isinstance(plain, FunctionType) and node_of(plain.__code__) is not None:
            if (plain.__code__, id(me)) not in found:
                found.add((plain.__code__, id(me)))
                yield plain, me
        elif depth < _DEEPEST and not isinstance(one, FunctionType):
            todo += [(item, depth + 1) for item in _held(me)]


def _hooks(module: torch.nn.Module) -> Iterator[Any]:
    """What is called with a module, on its way forward and back; a hook on a gradient trains as much as the loss."""
    kinds = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
    tensors = [tensor for tensor in module._parameters.values() if tensor is not None]  # noqa: SLF001 - kept there
    held = [getattr(module, kind) for kind in kinds]
    held += [getattr(tensor, kind) for tensor in tensors for kind in ("_backward_hooks", "_post_accumulate_grad_hooks")]
    for hooks in held:
        yield from (hooks or {}).values()


def makers(dataset: Any) -> Iterator[tuple[FunctionType, Any]]:
    """Yield the script's functions that make a sample: those of a dataset, or of one that it wraps."""
    todo = [(dataset, 0)]
    seen: set[int] = set()
    while todo and len(seen) < _MOST:
        one, depth = todo.pop()
        if id(one) in seen:
            continue
        seen.add(id(one))
        for name in ("__getitems__", "__getitem__"):
            found = getattr(type(one), name, None)
            if isinstance(found, FunctionType) and node_of(found.__code__) is not None:
                yield found, one
        if depth < _DEEPEST:
            todo += [(item, depth + 1) for item in _held(one)]


def _held(value: Any) -> list[Any]:
    if isinstance(value, torch.nn.Module):
        return list(value._modules.values())  # noqa: SLF001 - the same
    if isinstance(value, Mapping):
        return list(value.values())[:_MOST]
    if isinstance(value, list | tuple):
        return list(value[:_MOST])
    return list((getattr(value, "__dict__", None) or {}).values())


def of_the_script(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield the script's own functions among those that are being run, the innermost first."""
    while frame is not None:
        if has_source(frame.f_code):
            yield frame
        frame = frame.f_back


def has_source(code: CodeType) -> bool:
    """True for the script's own functions and modules, if their text is to be had."""
    return _tree(code.co_filename) is not None


def is_a_librarys(kind: type) -> bool:
    """True for a class that the script has not made itself."""
    module = sys.modules.get(kind.__module__)
    return kind.__module__ != "__main__" and not script_snapshot.is_the_users(
        getattr(module, "__file__", None) or "<unknown>"
    )


@functools.cache
def node_of(code: CodeType) -> Function | None:
    """The source of one of the script's functions; None for a library's, or where there is no source."""
    tree = _tree(code.co_filename)
    if tree is None or code.co_name == "<module>":
        return None
    first = next(((line, column) for line, _, column, _ in _positions(code) if line and column is not None), None)
    best = None
    for node in ast.walk(tree):
        if isinstance(node, Function) and getattr(node, "name", "<lambda>") == code.co_name:
            begin = min([node.lineno, *(one.lineno for one in getattr(node, "decorator_list", ()))])
            if begin == code.co_firstlineno and (
                not isinstance(node, ast.Lambda) or (first is not None and _lies_in(first, node.body))
            ):
                best = node
    return best


def body_of(code: CodeType) -> ast.Module | Function | None:
    """The source of a function or module that is run."""
    return _tree(code.co_filename) if code.co_name == "<module>" else node_of(code)


def calls(code: CodeType, line: int) -> list[ast.Call]:
    """Return the calls that begin in this line of a function or module."""
    root = body_of(code)
    return [] if root is None else [n for n in ast.walk(root) if isinstance(n, ast.Call) and n.lineno == line]


@functools.cache
def _tree(file: str) -> ast.Module | None:
    if not script_snapshot.is_the_users(file):
        return None
    text = script_snapshot.as_run(file) or "".join(linecache.getlines(file))
    try:
        return ast.parse(text) if text else None
    except SyntaxError:
        return None


def _positions(code: CodeType) -> Iterator[tuple[int | None, int | None, int | None, int | None]]:
    """Where its instructions come from; the first one stands for the function as a whole."""
    yield from list(code.co_positions())[1:]


def _lies_in(place: tuple[int, int], node: ast.expr) -> bool:
    return (node.lineno, node.col_offset) <= place < (node.end_lineno or 0, node.end_col_offset or 0)
