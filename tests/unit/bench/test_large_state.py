"""Tests for the arithmetic and the limits of the benchmark of a large state."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

import large_state
from benchlib import tables


def process(pid: int, start: float, steps: range, saves: Mapping[int, float]) -> list[dict]:
    """Return the marks of steps of 1 s, given the seconds of the saves that follow some of them."""
    marks, now, saved = [], start, -1
    for step in steps:
        now += 1
        marks.append({"pid": pid, "step": step, "time": now, "saved": saved})
        if step in saves:
            now, saved = now + saves[step], step
    return marks


@pytest.mark.parametrize(("pause", "restart", "misses"), [(2, 8, 0), (2.5, 8, 1), (2, 8.5, 1)])
def test_costs_are_separated_and_limited(pause: float, restart: float, misses: int) -> None:
    ours = process(1, 0, range(1, 48), {1: pause, 20: 1, 39: 1})
    ours += process(2, ours[-1]["time"] + restart, range(40, 60), {})
    plain = process(1, 0, range(1, 10), {3: 5, 6: 5})
    plain += process(2, plain[-1]["time"] + 7, range(7, 12), {})

    found = large_state.summarize(ours, plain)

    assert len(large_state.misses(found["reknit"])) == misses
    reknit, torchrun = (list(row.values()) for row in tables.large_state(found | {"gigabytes": 4}))
    assert found["reknit"]["overhead"] == 0.05
    assert reknit[1:] == [f"{pause:.1f}", "20", f"{restart + 8:.1f} = {restart:.1f} + 8.0"]
    assert torchrun[1:] == ["5.0", "100 (derived)", "57.0 = 7.0 + 50.0 (derived)"]
