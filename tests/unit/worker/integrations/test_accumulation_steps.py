"""Tests for the number of per-process batches in one step of a framework's Trainer."""

from __future__ import annotations

import pytest

from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.worker.integrations import substitution
from reknit.worker.integrations.accumulation_steps import processes


@pytest.mark.parametrize(
    ("substituted", "flags", "expected"),
    [
        (True, {"nproc_per_node": 3, "max_nodes": 2}, 6),
        (True, {"nproc_per_node": 3, "max_nodes": 1, "slots": 8}, 8),
        (False, {"nproc_per_node": 3, "max_nodes": 2}, 1),
        (False, {"nproc_per_node": 3, "max_nodes": 1, "slots": 8}, 8),
    ],
)
def test_process_count_matches_torchrun_when_trainer_is_substituted(
    monkeypatch: pytest.MonkeyPatch, substituted: bool, flags: dict[str, int], expected: int
) -> None:
    monkeypatch.setattr(substitution._state, "substituted", substituted)
    context = WorkerContext(endpoint=Endpoint(url=""), job="j", run="r", node="n", worker="n-0", incarnation=1, **flags)
    assert processes(context) == expected
    assert processes(None) == 1
