"""A run trains once. The ring refuses a second training when it comes; the source may show it before the first."""

from __future__ import annotations

import ast
import linecache
from collections.abc import Iterator
from types import FrameType

from reknit.core.errors import UsageError
from reknit.worker.process import script_snapshot
from reknit.worker.script.resolve_objects import of_the_script

_HINT = (
    "give each its own run: take the stage (or fold) from the arguments, end the first with model.save, begin the next "
    "with keras.saving.load_model, and reknit run --job stage2 train.py 2"
)


def refuse_early(frame: FrameType) -> None:
    """Raise UsageError if the script's call of `fit` is followed by another, or is in a loop, without a condition."""
    caller = next(of_the_script(frame), None)
    if caller is None:
        return
    file = caller.f_code.co_filename
    tree = ast.parse(script_snapshot.as_run(file) or "".join(linecache.getlines(file)))
    around = list(_around(tree, caller.f_lineno))
    functions = [at for at, (_, one) in enumerate(around) if isinstance(one, ast.FunctionDef)]
    around = around[functions[-1] + 1 :] if functions else around
    own = _fits(around[-1][1]) if around else set()
    for later, statement in reversed(around if own else []):
        again = next((one for one in later if _fits(one) & own), None)
        if again is not None or isinstance(statement, ast.For):
            where = f"in line {again.lineno}" if again is not None else f"by the loop in line {statement.lineno}"
            raise UsageError(f"fit is called again {where}, and a run trains once", hint=_HINT)
        if not isinstance(statement, ast.Expr | ast.Assign | ast.With):
            return  # under a condition: perhaps the one that says which stage this run is


def _around(node: ast.AST, line: int) -> Iterator[tuple[list[ast.stmt], ast.stmt]]:
    """The statements that hold a line, the outermost first, each behind those that follow it in its block."""
    for block in (getattr(node, name, []) for name in ("body", "orelse", "finalbody")):
        for at, statement in enumerate(block):
            if statement.lineno <= line <= (statement.end_lineno or 0):
                later = block[at + 1 :]
                # what follows `if stage == 1: sys.exit()` is under a condition, too
                ends = next((n for n, one in enumerate(later) if _may_leave(one)), len(later))
                yield later[:ends], statement
                yield from _around(statement, line)
                return


def _may_leave(statement: ast.stmt) -> bool:
    return any(
        isinstance(one, ast.Return | ast.Raise | ast.Break)
        or (isinstance(one, ast.Call) and ast.unparse(one.func).endswith("exit"))
        for one in ast.walk(statement)
    )


def _fits(statement: ast.stmt) -> set[str]:
    """What a simple statement calls that is named so: `model.fit`, and not `scaler.fit`."""
    nodes = ast.walk(statement) if isinstance(statement, ast.Expr | ast.Assign) else ()
    names = {ast.unparse(one.func) for one in nodes if isinstance(one, ast.Call)}
    return {name for name in names if name.rpartition(".")[2] == "fit"}
