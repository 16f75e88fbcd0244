"""Has a loop of the script's say `__reknit__.left(ID)` when it is over, however it ends. Pure."""

from __future__ import annotations

import ast

from .find_batch_creation import STEERING


def reported(loop: ast.For | ast.While, id_: str) -> ast.stmt:
    """Return what stands in the loop's place; it may say so more than once."""
    left = ast.parse(f"{STEERING}.left({id_!r})").body[0]
    for part in ast.walk(left):
        ast.copy_location(part, loop.target if isinstance(loop, ast.For) else loop.test)
    _before_loading(loop.body, left)
    if loop.orelse:
        loop.orelse.insert(0, left)
    return ast.copy_location(ast.Try([loop], [], [], [left]), loop)


def _before_loading(block: list[ast.stmt], left: ast.stmt) -> None:
    """Early stopping: with `model.load_state_dict(best); break` the training is over before the `break`."""
    if block and isinstance(block[-1], ast.Break | ast.Return):
        for number, one in enumerate(block):
            if any(isinstance(part, ast.Attribute) and part.attr.startswith("load_state") for part in ast.walk(one)):
                if not any(isinstance(part, ast.Continue) for rest in block[number:] for part in ast.walk(rest)):
                    block.insert(number, left)
                return
    for one in block:
        if isinstance(one, ast.If | ast.With | ast.Try):
            _before_loading(one.body, left)
            _before_loading(getattr(one, "orelse", []), left)
