"""`bench/adopt.py` in small: the one script that needs no clone."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import adopt
import pytest
from public_scripts import SCRIPTS

RECORD = {"script": "s", "kills": 10, "hash_equal": True, "samples_once": True, "samples_per_s_vs_ddp": 0.95}


@pytest.mark.parametrize(
    "worse",
    [{"kills": 9}, {"hash_equal": False}, {"samples_once": False}, {"samples_per_s_vs_ddp": 0.94}, {"skipped": "why"}],
)
def test_each_bar_can_be_missed(worse: dict[str, object]) -> None:
    assert not adopt.misses([RECORD], 10)
    assert len(adopt.misses([RECORD | worse], 10)) == 1


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_trainer_with_a_kill_has_the_calm_hash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SCRIPTS, "trainer", dataclasses.replace(SCRIPTS["trainer"], epochs=2))
    found = adopt.measured("trainer", tmp_path, kills=1, seed=0)
    assert (found["changed_lines"], found["kills"], found["hash_equal"], found["samples_once"]) == (0, 1, True, True)
    assert found["median_s"] > 0
    assert found["samples_per_s_vs_ddp"] > 0
