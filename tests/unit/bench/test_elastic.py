"""Tests that the checks of bench/elastic.py detect each kind of wrong result."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

import elastic
from benchlib import marked_scripts
from benchlib.resize_checks import (
    Attempt,
    Execution,
    max_weight_difference,
    resume_problems,
    step_sample_problems,
)


def complete(*batches: tuple[int, ...]) -> Execution:
    return Execution(set(batches), is_complete=True)


@pytest.mark.parametrize(
    ("executions", "passes"),
    [
        pytest.param(
            {1: complete((0, 1)), 2: complete((1,), (0,))}, True, id="repeated-at-another-size"
        ),
        pytest.param({1: complete((0, 1)), 2: Execution({(1,)})}, True, id="interrupted"),
        pytest.param(
            {1: complete((0, 1)), 2: Execution({(2,)})}, False, id="interrupted-with-another-sample"
        ),
        pytest.param(
            {1: complete((0,)), 2: Execution({(1,)})}, False, id="resized-inside-an-accumulation"
        ),
        pytest.param({1: complete((0, 1)), 2: complete((0,))}, False, id="missing-in-a-repetition"),
        pytest.param({2: complete((0, 1), (1,))}, False, id="duplicate"),
        pytest.param({2: complete((0, 1), (2, 3))}, False, id="larger-batch"),
        pytest.param({1: Execution({(0, 1)})}, False, id="never-completed"),
        pytest.param({}, False, id="skipped"),
    ],
)
def test_sample_check_compares_each_execution_of_a_step(
    executions: dict[int, Execution], passes: bool
) -> None:
    assert (step_sample_problems({0: executions}, {0: {0, 1}}, 1) == []) is passes


def test_sample_check_fails_without_records() -> None:
    assert step_sample_problems({}, {}, 0)
    assert step_sample_problems({0: {1: complete()}}, {}, 1)


@pytest.mark.parametrize(
    ("weights", "difference"),
    [([1.0, 2.0], 0.0), ([1.25, 1.5], 0.5), ([1.0, math.nan], None), ([1.0], None)],
)
def test_weight_difference_needs_all_weights_to_be_finite(
    weights: list[float], difference: float | None
) -> None:
    assert max_weight_difference(weights, [1.0, 2.0]) == difference


@pytest.mark.parametrize(("planned", "valid"), [(True, [6]), (False, [4, 5, 6])])
def test_resume_check_allows_repeated_steps_only_after_a_failure(
    planned: bool, valid: list[int]
) -> None:
    before = Attempt(4, [4, 5])
    assert [
        step
        for step in range(9)
        if not resume_problems(before, Attempt(2, [step]), planned=planned)
    ] == valid


@pytest.mark.parametrize(
    "change",
    [
        {"sizes": [1, 2, 3, 4, 2, 1]},
        {"sizes": [1, 2, 2, 4, 2, 1]},
        {"max_weight_difference": 2e-9},
        {"max_weight_difference": None},
        {"lines_added": 3},
    ],
)
def test_each_target_can_be_missed(change: dict[str, object]) -> None:
    row = {
        "script": "trainer",
        "sizes": [1, 2, 4, 2, 1],
        "max_weight_difference": 0.0,
        "lines_added": 2,
    }
    assert not elastic.missed_targets(row)
    assert len(elastic.missed_targets(row | change)) == 1


@pytest.mark.parametrize("name", elastic.NAMES)
def test_reference_does_not_use_reknit(name: str, tmp_path: Path) -> None:
    marked_scripts.install(
        elastic.WORKLOADS / f"{name}.py", elastic.MODULES, tmp_path, with_reknit=False
    )
    assert not any("reknit" in file.read_text() for file in tmp_path.iterdir())
