"""Tests for the pure parts of bench/soak.py: the fault schedule and the checks of the result."""

from __future__ import annotations

import itertools
from typing import Any, get_args

import pytest

from benchlib.soak import checks, schedule
from reknit.events import NodeJudged


def faults(seed: int, *only: str) -> list[Any]:
    kinds = schedule.select_kinds(only)
    middle = itertools.chain.from_iterable(itertools.islice(schedule.bursts(seed, kinds), 400))
    return [
        *schedule.edge_burst(seed, kinds, "startup"),
        *middle,
        *schedule.edge_burst(seed, kinds, "end"),
    ]


def test_schedule_depends_only_on_the_seed() -> None:
    assert faults(1) == faults(1)
    assert faults(1) != faults(2)


def test_schedule_covers_all_kinds_and_moments() -> None:
    assert {fault.kind for fault in faults(0)} == set(schedule.WEIGHTS)
    assert {fault.moment for fault in faults(0)} == set(get_args(schedule.Moment))


def test_schedule_contains_only_the_selected_faults() -> None:
    kinds = {fault.kind for fault in faults(0, "corrupt", "agent", "kill:broker")}
    assert kinds == {"corrupt:store", "kill:agent", "stop:agent", "term:agent", "kill:broker"}


@pytest.mark.parametrize("seed", range(10))
def test_unattended_schedule_breaks_one_device_and_removes_no_node(seed: int) -> None:
    kinds = [fault.kind for burst in schedule.unattended_bursts(seed) for fault in burst]
    assert kinds.count("break:device") == 1
    assert not {"kill:node", "corrupt:store", *schedule.select_kinds(["term"])}.intersection(kinds)


@pytest.mark.parametrize(
    ("verdicts", "passes"),
    [
        ([("a", "left")], True),
        ([("a", "left"), ("a", "needed"), ("a", "left")], True),
        ([], False),
        ([("a", "needed")], False),
        ([("a", "left"), ("a", "cleared")], False),
        ([("b", "left"), ("b", "cleared"), ("a", "left")], False),
    ],
)
def test_bad_node_check_requires_that_only_the_broken_node_is_excluded(
    verdicts: list[tuple[str, Any]], passes: bool
) -> None:
    judgments = [NodeJudged(node, "run", state) for node, state in verdicts]
    assert (checks.bad_node_problems(judgments, "a") == []) is passes


def test_selection_rejects_an_unknown_fault() -> None:
    with pytest.raises(ValueError, match="unknown faults: flood;"):
        schedule.select_kinds(["kill", "flood"])


@pytest.mark.parametrize(
    ("actual", "passes"),
    [
        ({0: {"a"}, 1: {"b"}}, True),
        ({1: {"b"}}, True),
        ({0: {"a", "x"}, 1: {"b"}}, False),
        ({0: {"a"}}, False),
        ({0: {"a"}, 1: {"b"}, 2: {"c"}}, False),
        ({}, False),
    ],
)
def test_weight_check_requires_the_last_step_and_no_difference(
    actual: dict[int, set[str]], passes: bool
) -> None:
    assert (checks.weight_problems(actual, {0: {"a"}, 1: {"b"}}, 2) == []) is passes


def test_weight_check_accepts_the_result_of_each_world_size_and_no_other() -> None:
    expected = {0: {"two ranks", "three ranks"}}
    assert not checks.weight_problems({0: {"two ranks"}}, expected, 1)
    assert checks.weight_problems({0: {"two ranks", "other"}}, expected, 1)


@pytest.mark.parametrize(
    ("second_step", "passes"),
    [({(2,), (3,)}, True), ({(2,)}, False), ({(2,), (3,), (0,)}, False), (set(), False)],
)
def test_sample_check_requires_each_sample_once(
    second_step: set[tuple[int, ...]], passes: bool
) -> None:
    assert (checks.sample_problems({0: {(0, 1)}, 1: second_step}, 2, 2, 4) == []) is passes


def test_growth_reports_a_leak_and_ignores_a_peak() -> None:
    assert checks.largest_growth({"peak": [0] * 11 + [100], "leak": list(range(12))}) == (8, "leak")
    assert checks.largest_growth({"short": [0, 100]}) is None
