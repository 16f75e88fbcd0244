"""Tests for the time that a killed worker costs a Trainer, and for the limits of that benchmark."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

import trainer_recovery
from benchlib import tables
from benchlib.lost_time import OBSERVED_AUDITS, Failure, Mark

VICTIM, SURVIVOR, REPLACEMENT, RESTARTED = range(4)
RING = Failure(time=10.2, victim=VICTIM, first_step=2, workers=2, slots=4, is_ring=True)
RESTART = Failure(time=10.2, victim=VICTIM, first_step=2, workers=2, slots=4, is_ring=False)


def steps(
    first: int, start: float, seconds: Sequence[float], *pids: int, audits: Sequence[int] = ()
) -> list[Mark]:
    """Return the marks of consecutive steps. Those at the indices in `audits` have an audit."""
    return [
        {
            "step": first + index,
            "time": start + sum(seconds[: index + 1]),
            "pid": pid,
            "micro_batches": 4 // len(pids) + (index in audits),
        }
        for index in range(len(seconds))
        for pid in pids
    ]


BEFORE = steps(1, 0.0, [1.0] * 10, VICTIM, SURVIVOR)


def test_ring_loses_slow_steps_join_and_all_audits() -> None:
    """Three steps lose 1 s each, the join loses 2 s, and nine audits lose 0.5 s each."""
    alone = steps(11, 10.0, [2.0] * 3, SURVIVOR)
    seconds = [3.5, 1.5, 1.5, 1.0, 1.5, 1.0, 1.0, 1.0, 1.5]
    joined = steps(14, 16.0, seconds, SURVIVOR, REPLACEMENT, audits=OBSERVED_AUDITS)
    assert RING.cost(BEFORE + alone) is None
    assert RING.cost(BEFORE + alone + joined[:-1]) is None
    cost = RING.cost(BEFORE + alone + joined)
    assert cost is not None
    assert (cost["failed_step_s"], cost["steps_repeated"]) == (1.8, 0)
    assert (cost["lost_s"], cost["later_audits_s"]) == (9.5, 2.0)


def test_restart_loses_setup_and_repeated_steps() -> None:
    """The step that the old survivor completes after the kill does not count."""
    discarded = steps(11, 10.0, [1.0], SURVIVOR)
    cost = RESTART.cost(BEFORE + discarded + steps(8, 15.0, [1.0] * 8, REPLACEMENT, RESTARTED))
    assert cost is not None
    assert (cost["recovery_s"], cost["failed_step_s"]) == (5.8, 8.8)
    assert (cost["lost_s"], cost["steps_repeated"]) == (8.0, 3)


def test_measurement_continues_while_steps_are_slow() -> None:
    def cost(seconds: list[float]) -> Any:
        return RESTART.cost(BEFORE + steps(11, 10.0, seconds, REPLACEMENT, RESTARTED))

    assert cost([1.5] * 8) is None
    assert cost([1.5] * 8 + [1.0] * 4)["lost_s"] == 4.0
    assert not cost([1.5] * 30)["has_old_speed"]


def test_throughput_includes_snapshots_and_audits() -> None:
    """An audit before the kill must not excuse the audits after the join, though."""
    seconds = [1.0, 1.0, 1.7, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 1.9]
    before = steps(1, -1.6, seconds, VICTIM, SURVIVOR, audits=[9])
    cost = RING.cost(before + steps(11, 10.0, [1.1] * 9, SURVIVOR, REPLACEMENT))
    assert cost is not None
    assert (cost["step_s"], cost["step_without_audits_s"]) == (1.2, 1.1)


def report(workload: str, system: str, **changes: Any) -> dict[str, Any]:
    """Return a report in which reknit meets everything, except for the changes of one system."""
    times = ("recovery_s", "failed_step_s", "lost_s")
    ours = dict.fromkeys(times, 1.0) | {"step_s": 1.0, "memory_mb": 100, "standbys_mb": 50}
    ours |= {"steps_repeated": 0, "has_old_speed": True}
    runs = {"reknit": ours, "reknit-restart": ours, "torchrun": ours | dict.fromkeys(times, 10.0)}
    runs[system] = runs[system] | changes
    return trainer_recovery.summarize(workload, {name: [run] * 3 for name, run in runs.items()})


@pytest.mark.parametrize(
    ("workload", "system", "changes", "misses"),
    [
        ("lora", "reknit", {"failed_step_s": 1.5}, 0),
        ("lora", "reknit", {"failed_step_s": 1.6}, 1),
        ("lora", "reknit", {"steps_repeated": 1}, 1),
        ("full", "reknit", {"failed_step_s": 20.0}, 0),
        ("full", "reknit-restart", {"recovery_s": 9.5}, 1),
    ],
)
def test_recovery_is_limited_by_torchrun(
    workload: str, system: str, changes: dict[str, float], misses: int
) -> None:
    assert len(report(workload, system, **changes)["misses"]) == misses


@pytest.mark.parametrize(
    ("changes", "goal"),
    [
        ({"step_s": 1.05}, "throughput"),
        ({"lost_s": 2.6}, "lost_s"),
        ({"has_old_speed": False}, "lost_s"),
        ({"memory_mb": 131}, "memory_mb"),
    ],
)
def test_missed_goal_is_published_without_failing(changes: dict[str, float], goal: str) -> None:
    result = report("lora", "reknit", **changes)
    assert [name for name, entry in result["goals"].items() if not entry["met"]] == [goal]
    assert not result["misses"]
    assert tables.markdown(tables.trainer(result)).count("**missed**") == 1
