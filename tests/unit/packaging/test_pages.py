"""Tests that the files and links mentioned in the documentation exist."""

from __future__ import annotations

import configparser
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
DIRECTORIES = [
    "tests",
    "bench",
    "infra",
    "examples",
    *(path.name for path in (ROOT / "src/reknit").iterdir()),
]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_source_files_named_in_docs_exist(page: Path) -> None:
    named = set(
        re.findall(
            rf"`((?:{'|'.join(DIRECTORIES)})/[\w/.-]+\.py)`",
            page.read_text(),
        )
    )
    assert [
        name
        for name in sorted(named)
        if not ((ROOT / name).exists() or (ROOT / "src/reknit" / name).exists())
    ] == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_relative_links_resolve(page: Path) -> None:
    targets = re.findall(r"\]\((?!https?:)([^)#\s]+)", page.read_text())
    assert [target for target in targets if not (page.parent / target).exists()] == []


@pytest.mark.parametrize("contract", ["layers", "worker"])
def test_architecture_page_shows_the_layers_of_the_import_contract(contract: str) -> None:
    contracts = configparser.ConfigParser()
    contracts.read(ROOT / ".importlinter")
    layers = contracts[f"importlinter:contract:{contract}"]["layers"].replace(" | ", "  ")
    assert f"```{layers}\n```" in (ROOT / "docs/architecture.md").read_text()
