"""Runs in turns: each is charged for the time in which it was not stopped."""

import sys
from pathlib import Path

import in_turns
import pytest
from offspring import Offspring


def test_the_clock_stands_still_in_a_stop() -> None:
    with Offspring() as offspring:
        run = in_turns.Contender(offspring, lambda: True, stops=[(1, 2), (4, 7)])
        assert [run.own_time(wall) for wall in (1, 1.5, 3, 5, 8)] == [1, 1, 2, 3, 4]


def test_all_come_to_their_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_turns, "TURN", 0.01)
    code = "sum(range(3_000_000))"
    with Offspring() as ours, Offspring() as theirs:
        started = [
            one.start([sys.executable, "-c", code], tag="run", log=tmp_path / "log", env={}, cwd=tmp_path)
            for one in (ours, theirs)
        ]
        runs = [
            in_turns.Contender(one, lambda p=p: p.poll() is not None)
            for one, p in zip((ours, theirs), started, strict=True)
        ]
        in_turns.take_turns(runs, float("inf"))
        assert [process.returncode for process in started] == [0, 0]
