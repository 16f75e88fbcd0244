"""Tests of the generated reference pages and of the size check."""

from __future__ import annotations

import ast
import runpy
from pathlib import Path

import pytest

from support.documentation import ROOT


def test_reference_pages_are_current() -> None:
    pages = runpy.run_path(str(ROOT / "tools/reference.py"))["render_pages"]()
    stale = [page.name for page, text in pages.items() if page.read_text() != text]
    assert stale == [], "run `make reference`"


def test_size_ignores_documentation_imports_and_annotations() -> None:
    count_tokens = runpy.run_path(str(ROOT / "tools/size.py"))["count_tokens"]
    terse = "def f(x): return x + 1"
    readable = 'import os\ndef increment(value: int) -> int:\n  "Add one."\n  return (value + 1)'
    assert count_tokens(ast.parse(terse)) == count_tokens(ast.parse(readable)) == 6


@pytest.mark.parametrize(("column", "size"), [("files", 1), ("tokens", 3)])
def test_size_check_fails_only_above_the_ceiling(
    column: str, size: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tool = runpy.run_path(str(ROOT / "tools/size.py"))
    monkeypatch.chdir(tmp_path)
    Path("worker").mkdir()
    Path("worker/module.py").write_text("x = 1")
    Path("src").mkdir()
    Path("src/worker").symlink_to("../worker")

    tool["CEILING"][column] = size
    tool["main"]()
    tool["CEILING"][column] = size - 1
    with pytest.raises(SystemExit, match=column):
        tool["main"]()
