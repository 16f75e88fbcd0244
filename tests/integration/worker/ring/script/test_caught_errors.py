"""Tests that an exception caught on only one worker does not silently drop a micro-batch."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from reknit.events import WorkerFailed
from support.scripts.catching import count_skipped, train
from support.worker_group import WorkerGroup, alone

SCRIPT = f"{train.__module__}:{train.__name__}"


@pytest.mark.slow
def test_micro_batch_is_skipped_only_if_all_workers_raise(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    expected = alone(SCRIPT, tmp_path)
    with WorkerGroup(endpoint, tmp_path, SCRIPT) as group:
        group.start("w0", "w1", "w2")
        group.world("w0", "w1", "w2")
        group.until(lambda: group.of(WorkerFailed))
        (failed,) = group.of(WorkerFailed)
        assert failed.worker == "w1"
        assert "skipped a micro-batch that w" in failed.error
        assert "MemoryError: no memory here" in failed.error
        group.world("w0", "w2")
        assert group.finish("w0", "w2") == {"w0": expected, "w2": expected}


@pytest.mark.slow
def test_micro_batch_that_is_skipped_without_an_exception_runs_once(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    with WorkerGroup(
        endpoint, tmp_path, f"{count_skipped.__module__}:{count_skipped.__name__}"
    ) as group:
        group.start("w0", "w1")
        group.world("w0", "w1")
        assert group.finish("w0", "w1") == {"w0": 2, "w1": 2}
