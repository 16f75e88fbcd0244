"""Tests of the generated reference pages and of the count of tokens."""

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


def test_size_counts_a_linked_directory_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("worker").mkdir()
    Path("worker/module.py").write_text("x = 1")
    Path("src").mkdir()
    Path("src/worker").symlink_to("../worker")

    runpy.run_path(str(ROOT / "tools/size.py"), run_name="__main__")

    assert capsys.readouterr().out.splitlines()[-1].split() == ["total", "1", "1", "3"]
