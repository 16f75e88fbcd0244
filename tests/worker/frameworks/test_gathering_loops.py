"""Which loops are cut in two, and that the two parts together do what the loop did."""

from __future__ import annotations

import ast
import textwrap
from types import SimpleNamespace
from typing import Any

import pytest

from reknit.worker.torchrun_script.loops import gathering_loops

CUT = [
    "out = model(x)\nout, y = acc.gather_for_metrics((out, y))\ntotal += out * y + n",
    "out = model(x)\nfound.append(acc.gather(out + 1))",
    "out = model(x)\nout = acc.gather(out)\nother = acc.gather(y)\nif n:\n    found.append((out, other))",
    "x = [one for one in (x, y)]\nif x[0]:\n    out = model(x[0])\nelse:\n    out = 7\ntotal += acc.gather(out)",
]
WHOLE = {
    "carried from batch to batch": "total = model(x + total)\nfound.append(acc.gather(total))",
    "added up before the gather": "total += model(x)\nfound.append(acc.gather(y))",
    "used without being gathered": "out = model(x)\ntotal += acc.gather(out) * y",
    "goes by the batch's number": "out = model(x + n)\ntotal += acc.gather(out)",
    "fed back": "out = model(x + len(found))\nfound.append(acc.gather(out))",
    "left early": "out = model(x)\ntotal += acc.gather(out)\nif n:\n    break",
    "gathered only now and then": "out = model(x)\nif n:\n    total += acc.gather(out)",
    "made only now and then": "if x:\n    total = model(x)\nfound.append(acc.gather(total))",
    "changed between two gathers": "out = model(x)\nout = acc.gather(out) + 1\ntotal += acc.gather(out)",
    "stored by place": "found[0] = model(x)\ntotal += acc.gather(y)",
    "changed in place": "out = sums.add_(x)\ntotal += acc.gather(out)",
}


def parsed(body: str) -> ast.Module:
    return ast.parse("for n, (x, y) in enumerate(tests):\n" + textwrap.indent(body, "    "))


def outcome(tree: ast.Module) -> dict[str, Any]:
    def shares(tests: Any, compute: Any, uses: Any) -> Any:
        assert uses() == [abs]
        return [*((True, compute(batch)) for batch in tests[:-1]), (False, tests[-1])]

    acc = SimpleNamespace(gather=lambda one: one, gather_for_metrics=lambda one: one)
    names = {"tests": [(-n, n + 2) for n in range(4)], "model": abs, "acc": acc, "total": 0, "found": []}
    names["__reknit__"] = SimpleNamespace(shares=shares)
    exec(compile(ast.fix_missing_locations(tree), "script.py", "exec"), names)
    return {name: value for name, value in names.items() if not name.startswith(("__", "acc"))}


@pytest.mark.parametrize("body", CUT)
def test_all_variables_end_as_they_would_have(body: str) -> None:
    gathering_loops.split(tree := parsed(body))
    assert isinstance(tree.body[0], ast.FunctionDef)
    assert outcome(tree) == outcome(parsed(body))


@pytest.mark.parametrize("why", WHOLE)
def test_a_loop_in_which_more_passes_than_is_gathered_stays(why: str) -> None:
    gathering_loops.split(tree := parsed(WHOLE[why]))
    assert ast.dump(tree) == ast.dump(parsed(WHOLE[why]))
