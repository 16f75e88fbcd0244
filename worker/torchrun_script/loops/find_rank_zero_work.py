"""What rank 0 does while the others wait for it, marked so that another worker can do it if that one dies. Pure.

    if rank == 0: save()        becomes     for () in __reknit__.until_done(PLACE, LOADS):
    dist.barrier()                              if rank == 0: save()
                                            dist.barrier()

Only statements that another process may go through twice are in that loop: see `rank_zero_work.until_done`.
"""

from __future__ import annotations

import ast
import re

from .find_batch_creation import STEERING
from .inline_evaluation import blocks, leaves

_IS_ZERO = re.compile(
    r"[\w.]*(rank|gpu_id)(\(\))? (== 0|<= 0|in [(\[](-1, 0|0, -1)[)\]])"
    r"|([\w.]+\.)?(is_(main|master|primary)(_process)?|master_process)(\(\w*\))?",
    re.IGNORECASE,
)
_WAITS = re.compile(r"([\w.]+\.)?(barrier|broadcast|broadcast_object_list|destroy_process_group)")
_PURE = re.compile(r"torch\.(\w*[tT]ensor|zeros|ones|empty)|int|float|bool|.*\.(to|cuda|item)")
_LOADS = re.compile(r".*\b(load\w*|from_pretrained)")


def mark(node: ast.Module | ast.stmt, name: str) -> None:
    """Do so everywhere in a module that is called `name`."""
    for body in blocks(node):
        for one in body:
            mark(one, name)
        for waits in [one for one in body if _waits(one)]:
            first = end = body.index(waits)
            while first and _can_be_repeated(body[first - 1], body[first:end]):
                first -= 1
            first = next((place for place in range(first, end) if isinstance(body[place], ast.If)), end)
            if first < end:
                loads = any(_LOADS.fullmatch(called) for one in body[end:] for called in _called(one))
                call = ast.parse(f"{STEERING}.until_done({f'{name}:{waits.lineno}'!r}, {loads})", mode="eval").body
                loop = ast.For(ast.Tuple([], ast.Store()), call, [], [], None)
                for part in ast.walk(loop):
                    ast.copy_location(part, body[first])
                loop.body, body[first:end] = body[first:end], [loop]


def _waits(one: ast.stmt) -> bool:
    match one:
        case ast.Expr(value=ast.Call(func=function)):
            return _WAITS.fullmatch(ast.unparse(function)) is not None
        case ast.If(test=test, body=[first, *_]):  # `if distributed:`
            return _waits(first) and re.search("dist|ddp|world", ast.unparse(test), re.IGNORECASE) is not None
    return False


def _can_be_repeated(one: ast.stmt, behind: list[ast.stmt]) -> bool:
    assigned = {name for other in (one, *behind) if isinstance(other, ast.Assign) for name in _names(other, ast.Store)}
    match one:
        case ast.Assign(targets=[ast.Name()]):
            return all(map(_PURE.fullmatch, _called(one))) and not assigned & _names(one, ast.Load)
        case ast.If() if _is_zeros(one) and not leaves([one]) and not any(map(_WAITS.fullmatch, _called(one))):
            return not assigned & _names(one, ast.Load)
    return False


def _is_zeros(one: ast.stmt) -> bool:
    if not isinstance(one, ast.If):
        return False
    tests = one.test.values if isinstance(one.test, ast.BoolOp) and isinstance(one.test.op, ast.And) else [one.test]
    # the others have gone through the `else` already: an average that all keep is updated there
    once = any(isinstance(part, ast.Expr | ast.AugAssign | ast.If | ast.For) for part in one.orelse)
    return not once and (any(_IS_ZERO.fullmatch(ast.unparse(test)) for test in tests) or all(map(_is_zeros, one.body)))


def _called(one: ast.stmt) -> list[str]:
    return [ast.unparse(part.func) for part in ast.walk(one) if isinstance(part, ast.Call)]


def _names(one: ast.stmt, context: type) -> set[str]:
    return {part.id for part in ast.walk(one) if isinstance(part, ast.Name) and isinstance(part.ctx, context)}
