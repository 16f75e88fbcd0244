"""Tests the results that the GPU benchmark derives from the times of a job's steps."""

from __future__ import annotations

from pathlib import Path

import pytest

import gpu
from benchlib import published
from benchlib.gpu_cases import CASES, Mark, Report, measure


def steps(first: int, last: int, start: float, delays: dict[int, float]) -> list[Mark]:
    """Return steps of one second, of which some start late."""
    marks = []
    for step in range(first, last + 1):
        start += 1 + delays.get(step, 0)
        marks.append({"name": "step", "step": step, "time": start, "device_bytes": 1e9})
    return marks


def killed_job(last_step: int = 32) -> Report:
    """The first two snapshots of each process allocate memory, and the others delay two steps."""
    delays = {2: 9, 6: 9} | dict.fromkeys((11, 12, 16, 17, 21, 22, 26, 27), 0.25)
    setup = {"name": "train", "time": 104, "setup_s": 3}
    marks = [*steps(1, 28, 0, delays), setup, *steps(26, last_step, 106, {27: 9, 31: 9})]
    return measure(CASES["state-restart"], marks, killed_at=100) | {"memory_mb": 2000}


def test_delay_of_a_save_omits_the_allocations_and_includes_later_steps() -> None:
    assert (killed_job()["step_s"], killed_job()["save_delay_s"]) == (1, 0.5)


def test_save_that_slows_most_steps_does_not_become_the_normal_speed() -> None:
    marks = steps(1, 40, 0, dict.fromkeys(range(11, 41), 0.1))
    assert measure(CASES["state-dcp"], marks, None)["save_delay_s"] == 3


def test_cost_of_a_kill_is_divided_into_its_causes() -> None:
    expected = {"lost_s": 27, "setup_s": 3, "imports_s": 0, "repeated_s": 3, "rest_s": 21}
    assert killed_job()["kill"] == expected
    assert "kill" not in killed_job(last_step=30)


def test_page_shows_partial_results_and_missed_goals(tmp_path: Path) -> None:
    results = {"state-restart": killed_job(), "state-dcp": {"problem": "timed out"}}
    published.store("gpu", gpu.summarize(results, small=False), {"gpu": "H200"}, tmp_path)
    page = published.page(tmp_path)
    assert "| 0.50 | 27.0 = 3.0 + 3.0 + 21.0 |" in page
    assert "(timed out)" in page
    assert "the repeated steps is 21.00, and the goal is 5" in page
    assert "1. H200" in page


@pytest.mark.parametrize(("small", "is_emulated"), [(True, False), (False, True)])
def test_rehearsal_cannot_be_published(tmp_path: Path, small: bool, is_emulated: bool) -> None:
    results = {"state-restart": killed_job() | {"is_emulated": is_emulated}}
    published.store("gpu", gpu.summarize(results, small=small), {}, tmp_path)
    with pytest.raises(ValueError, match="must not be published"):
        published.page(tmp_path)
