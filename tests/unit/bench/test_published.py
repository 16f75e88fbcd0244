"""Tests for the stored results and the page that is generated from them."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

import reduction
from benchlib import published, tables


def test_page_is_up_to_date() -> None:
    assert published.PAGE.read_text() == published.page(), "run `python bench/run.py --page`"
    assert published.README.read_text() == published.readme()


def test_every_benchmark_and_stored_result_has_a_table() -> None:
    placeholders = re.findall(r"{{ ([\w ]+) }}", published.TEMPLATE.read_text())
    names = " ".join(placeholders).split()
    assert names == list(published.BENCHMARKS)
    assert {file.stem for file in published.RESULTS.iterdir()} <= set(names)


def test_page_has_only_commands_when_nothing_is_stored(tmp_path: Path) -> None:
    page = published.page(tmp_path)
    assert "|---|" not in page
    assert all(benchmark.command in page for benchmark in published.BENCHMARKS.values())


def test_stored_result_is_shown_with_its_spread_and_machine(tmp_path: Path) -> None:
    seconds = {"ddp": [1.0, 1.0, 1.0], "servers": [4.0, 1.0, 2.0]}
    training = reduction.summarize_training(seconds, {"servers": ["a", "a", "a"]})
    published.store("reduction", {"mbit": 200, "training": training}, {"cores": 7}, tmp_path)
    page = published.page(tmp_path)
    assert "| 0.50 (0.25 to 1.00) |" in page
    assert "7 cores" in page


@pytest.mark.parametrize("misses", [[], ["the pause is too long"]])
def test_missed_limit_is_shown_on_the_page_and_in_the_readme(
    tmp_path: Path, misses: list[str]
) -> None:
    shutil.copytree(published.RESULTS, tmp_path, dirs_exist_ok=True)
    report = json.loads((tmp_path / "failover.json").read_text())["report"]
    published.store("failover", report | {"misses": misses}, {"cores": 7}, tmp_path)
    assert ("**Missed:** the pause is too long." in published.page(tmp_path)) == bool(misses)
    (missed,) = (line for line in published.readme(tmp_path).splitlines() if "misses a" in line)
    assert ("#losing-the-host" in missed) == bool(misses)


@pytest.mark.parametrize(
    ("samples", "expected"),
    [([9, 1, 2], "2 (1 to 9)"), ([1, 2], "1; 2"), ([1, None], "1; 1 timed out")],
)
def test_spread_needs_three_samples_and_shows_timeouts(
    samples: list[float | None], expected: str
) -> None:
    assert tables.spread(samples, 0) == expected
