"""Noticing and undoing the changes of a script's global variables and closures."""

from __future__ import annotations

import collections
import types
from collections.abc import Callable
from typing import Any

import pytest

from reknit.worker.state.attributes.variables import ScriptVariables, name_variables


def watch(function: Callable[[], object]) -> ScriptVariables:
    return ScriptVariables({"collator": types.SimpleNamespace(call=function)}, list)


def test_undo_restores_data_but_keeps_a_flag() -> None:
    count, rows, must_stop = 0, [1], False

    def run() -> None:
        nonlocal count, must_stop
        count += 1
        rows.append(2)
        must_stop = True

    watched = watch(run)
    run()
    changes = watched.changes()
    assert name_variables(changes) == "count, must_stop, rows"
    assert watched.undo(changes)
    assert (count, rows, must_stop) == (0, [1], True)


def test_lazy_table_is_not_read() -> None:
    class Lazy(collections.OrderedDict[str, Any]):
        def __getitem__(self, key: str) -> Any:
            pytest.fail("the table was read")

    table = Lazy(model=None)
    assert watch(lambda: table).changes() == []
