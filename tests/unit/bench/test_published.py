"""Tests for the stored results and the page that is generated from them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import reduction
from benchlib import published, tables


def test_page_is_up_to_date() -> None:
    assert published.PAGE.read_text() == published.page(), "run `python bench/run.py --page`"
    assert published.SLURM_GUIDE.read_text() == published.slurm_guide()


def test_every_benchmark_and_stored_result_has_a_table() -> None:
    names = [*re.findall(r"{{ (\w+) }}", published.TEMPLATE.read_text()), "slurm"]
    assert names == list(published.BENCHMARKS)
    assert {file.stem for file in published.RESULTS.iterdir()} <= set(names)


def test_page_has_only_commands_when_nothing_is_stored(tmp_path: Path) -> None:
    page = published.page(tmp_path)
    assert "| --- |" not in page.partition("## Restart mode")[2]
    assert all(
        published.BENCHMARKS[name].command in page
        for name in published.BENCHMARKS.keys() - {"slurm"}
    )


def test_stored_result_is_shown_with_its_spread_and_machine(tmp_path: Path) -> None:
    seconds = {"ddp": [1.0, 1.0, 1.0], "servers": [4.0, 1.0, 2.0]}
    training = reduction.summarize_training(seconds, {"servers": ["a", "a", "a"]})
    published.store("reduction", {"mbit": 200, "training": training}, {"cores": 7}, tmp_path)
    page = published.page(tmp_path)
    assert "| 0.50 (0.25 to 1.00) |" in page
    assert "7 cores" in page


@pytest.mark.parametrize(
    ("samples", "expected"),
    [([9, 1, 2], "2 (1 to 9)"), ([1, 2], "1; 2"), ([1, None], "1; 1 timed out")],
)
def test_spread_needs_three_samples_and_shows_timeouts(
    samples: list[float | None], expected: str
) -> None:
    assert tables.spread(samples, 0) == expected
