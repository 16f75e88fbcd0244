"""Names in the source of a script: which variable each of them is, and its live value; nothing of it is run."""

from __future__ import annotations

import ast
import builtins
import dataclasses
from collections.abc import Mapping, Sequence
from types import CodeType, FrameType, ModuleType
from typing import Any

import torch

from . import resolve_objects
from .resolve_objects import UNKNOWN, Some, Variable

STEP: Any = object()
"""Stands for the step that the script is given."""

Key = tuple[int, str]
"""The id of what holds a variable, and its name there."""


@dataclasses.dataclass(eq=False)
class Scope:
    """A function, or module, that is looked through.

    Attributes:
        aliases: local names that are given one value, by an expression.
    """

    code: CodeType
    names: dict[str, Any]  # its globals
    frame: FrameType | None = None  # where it is being run, if it is
    closure: Mapping[str, Any] = dataclasses.field(default_factory=dict)  # cells by name
    known: dict[str, Any] = dataclasses.field(default_factory=dict)  # values of local names
    aliases: dict[str, ast.expr] = dataclasses.field(default_factory=dict)

    def __post_init__(self) -> None:
        code = self.code
        at_top = code.co_name == "<module>"
        self.own = frozenset() if at_top else frozenset((*code.co_varnames, *code.co_cellvars))
        if self.frame is not None:
            self.own |= frozenset(code.co_freevars)  # read and written through the frame as well


class Names:
    """Looks names up.

    Args:
        frames: functions that are being run, the outermost first.
        roots: objects by a name that is the same in each process.
    """

    def __init__(self, frames: Sequence[FrameType], roots: Mapping[str, Any]) -> None:
        self._frames = frames
        self._paths = {id(root): name for name, root in roots.items() if root is not None}
        self.variables: dict[Key, Variable] = {}  # those that were found
        self.kept: list[Any] = [roots]  # what must live as long as this does: an id is one only while its object lives

    def key(self, node: ast.expr, scope: Scope) -> Key | None:
        """Which variable that is, None if it cannot be told apart."""
        match node:
            case ast.Name(id=name):
                return self._key_of_name(name, scope)
            case ast.Attribute(value=value, attr=name):
                holder = self.value(value, scope)
                if isinstance(holder, ModuleType):
                    return self._variable(vars(holder), name, f"{holder.__name__}.{name}")
                if holder is not UNKNOWN and holder is not STEP and not isinstance(holder, Some):
                    return self._variable(holder, name, f"{self.path(value, holder, scope)}.{name}")
        return None

    def _key_of_name(self, name: str, scope: Scope) -> Key | None:
        if name in scope.own:
            if scope.frame is None:
                return id(scope), name
            return self._variable(scope.frame, name, f"{scope.code.co_qualname}().{name}")
        if name in scope.closure:
            cell = scope.closure[name]
            for frame in self._frames:  # a variable of a function that is being run, seen from inside
                if name in frame.f_code.co_cellvars and frame.f_locals.get(name, UNKNOWN) is resolve_objects.contents(
                    cell
                ):
                    return self._variable(frame, name, f"{frame.f_code.co_qualname}().{name}")
            return self._variable(cell, name, f"{scope.code.co_qualname}().{name}")
        if name in scope.names or not hasattr(builtins, name):
            module = scope.names.get("__name__", "")
            return self._variable(scope.names, name, name if module == "__main__" else f"{module}.{name}")
        return None

    def _variable(self, holder: Any, name: str, path: str) -> Key:
        key = id(holder), name
        if key not in self.variables:
            self.kept.append(holder)
            self.variables[key] = Variable(path, holder, name)
        return key

    def path(self, node: ast.expr, holder: Any, scope: Scope) -> str:
        """A name for an object: its own if it has one, else how the script comes to it first."""
        if id(holder) in self._paths or not (hasattr(holder, "__dict__") or hasattr(type(holder), "__slots__")):
            return self._paths.get(id(holder), type(holder).__name__)
        key = self.key(node, scope)
        variable = self.variables.get(key) if key is not None else None
        path = type(holder).__name__ if variable is None else variable.path
        taken = list(self._paths.values())
        others = sum(one == path or one.startswith(f"{path}#") for one in taken)
        self._paths[id(holder)] = f"{path}#{others + 1}" if others else path
        self.kept.append(holder)
        return self._paths[id(holder)]

    def value(self, node: ast.expr, scope: Scope) -> Any:
        """The live value of a name, an attribute or an item; `UNKNOWN` if it is not to be had without running it."""
        match node:
            case ast.Name(id=name):
                return self._value_of_name(name, scope)
            case ast.Attribute(value=value, attr=name):
                holder = self.value(value, scope)
                if isinstance(holder, Some):
                    return Some(tuple(resolve_objects.attribute(one, name) for one in holder.values))
                return UNKNOWN if holder is UNKNOWN or holder is STEP else resolve_objects.attribute(holder, name)
            case ast.Subscript(value=value):
                return self.each(self.value(value, scope))
            case ast.Call(func=ast.Name(id="getattr"), args=[holder, name, *_]):
                text = name.value if isinstance(name, ast.Constant) else self.value(name, scope)
                return self.value(ast.Attribute(holder, text), scope) if isinstance(text, str) else UNKNOWN
        return UNKNOWN

    def _value_of_name(self, name: str, scope: Scope) -> Any:
        if name in scope.known:
            return scope.known[name]
        if name in scope.own:
            found = UNKNOWN if scope.frame is None else scope.frame.f_locals.get(name, UNKNOWN)
            if found is UNKNOWN and name in scope.aliases:
                scope.known[name] = UNKNOWN  # one that leads back to itself
                found = scope.known[name] = self.value(scope.aliases[name], scope)
            return found
        if name in scope.closure:
            return resolve_objects.contents(scope.closure[name])
        if name not in scope.names and name in scope.aliases:  # in a loop at the script's top
            scope.known[name] = UNKNOWN
            scope.known[name] = self.value(scope.aliases[name], scope)
            return scope.known[name]
        return scope.names.get(name, getattr(builtins, name, UNKNOWN))

    def attributes(self, node: ast.expr, name: ast.expr, scope: Scope) -> list[str]:
        """Attributes of the script's own that `name` may stand for; none if nothing of it is known."""
        match name:
            case ast.Constant(value=str() as text):
                return [text]
            case ast.JoinedStr(values=[ast.Constant(value=str() as begin), *_]):
                pass
            case ast.BinOp(left=ast.Constant(value=str() as begin), op=ast.Add()):
                pass
            case _:
                return []
        holder = self.value(node, scope)
        return [one for one in getattr(holder, "__dict__", None) or () if one.startswith(begin)]

    def each(self, held: Any) -> Any:
        """What an item of a container may be."""
        if isinstance(held, torch.nn.ModuleList | torch.nn.Sequential | torch.nn.ModuleDict):
            return Some(tuple(held.children()))
        if isinstance(held, list | tuple) and held:
            return Some(tuple(held))
        return Some(tuple(held.values())) if isinstance(held, dict) and held else UNKNOWN


def aliases(source: ast.AST) -> dict[str, ast.expr]:
    """Local names of a function that are only another name for something."""
    found: dict[str, list[ast.expr]] = {}
    for node in ast.walk(source):
        if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
            found.setdefault(node.targets[0].id, []).append(node.value)
    return {name: values[0] for name, values in found.items() if len(values) == 1}
