"""The loop over the steps in the source of a script, and what lies around it."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping
from types import CodeType, FrameType
from typing import Any

from . import resolve_objects

Loop = ast.For | ast.While


class Unread(Exception):
    """The script cannot be looked through."""


def over_steps(frame: FrameType, step: Any) -> tuple[Loop, set[str]]:
    """Return the loop over the steps, and the names that it gives a step.

    Args:
        frame: where the script goes through them.
        step: the one that it was given, None before the first.

    Raises:
        Unread: there is none to be seen.
    """
    loops = _loops(frame.f_code, frame.f_lineno)
    for loop in loops if step is not None else loops[::-1]:
        names = _given_by(loop)
        if (step is None and names) or any(frame.f_locals.get(name) is step for name in names):
            return loop, {name for name in names if step is None or frame.f_locals.get(name) is step}
    raise Unread("no source of its loop over the steps is to be had")


def around(frame: FrameType, loop: ast.stmt, made_at: Mapping[int, int]) -> Iterator[tuple[FrameType, Loop]]:
    """Yield loops that the script goes on with between its steps: `for epoch in …: for step in some_of(steps)`.

    Args:
        frame: as `over_steps` gets it.
        loop: what that returned.
        made_at: id of a frame -> line where it asked for the steps; a loop that it was in then is another matter.
    """
    for one in resolve_objects.of_the_script(frame):
        line = loop.lineno if one is frame else one.f_lineno
        for outer in _loops(one.f_code, line):
            if outer is not loop and not is_at(outer, made_at.get(id(one), -1)):
                yield one, outer


def _loops(code: CodeType, line: int) -> list[Loop]:
    """Return the loops in a function or module that this line lies in, the outermost first."""
    root = resolve_objects.body_of(code)
    if root is None:
        return []
    around = [node for node in ast.walk(root) if isinstance(node, ast.For | ast.While) and is_at(node, line)]
    return sorted(around, key=lambda node: node.lineno)


def following(code: CodeType, line: int, loop: ast.stmt) -> list[ast.stmt]:
    """Return what comes after the statement in this line, in the blocks around it; a `loop` is over then."""
    root = resolve_objects.body_of(code)
    found: list[ast.stmt] = []
    todo = [getattr(root, "body", None)]
    while todo:
        block = todo.pop()
        statements = block if isinstance(block, list) else []
        for number, node in enumerate(statements):
            if isinstance(node, ast.stmt) and is_at(node, line):
                found = [*statements[number + 1 :], *found]
                inside = [node, *getattr(node, "handlers", ()), *getattr(node, "cases", ())]
                if node is not loop:
                    todo += [getattr(one, name, None) for one in inside for name in ("body", "orelse", "finalbody")]
                break
    return found


def _given_by(loop: Loop) -> set[str]:
    """Names that a loop gives something else each time; `while` by `next`."""
    targets: list[ast.expr] = []
    if isinstance(loop, ast.For):
        targets = [loop.target]
    else:
        for node in ast.walk(loop):
            match node:
                case ast.Assign(targets=[target], value=ast.Call(func=ast.Name(id="next"))):
                    targets.append(target)
                case ast.NamedExpr(target=target, value=ast.Call(func=ast.Name(id="next"))):
                    targets.append(target)
    return {name.id for target in targets for name in ast.walk(target) if isinstance(name, ast.Name)}


def is_at(node: ast.stmt, line: int) -> bool:
    """True if this line is one of the statement's."""
    return node.lineno <= line <= (node.end_lineno or 0)
