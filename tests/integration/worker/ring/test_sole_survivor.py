"""Tests for a sole survivor whose state is missing or older than the latest checkpoint."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from reknit.events import CheckpointCommitted, CheckpointRequested, CheckpointRestored
from support.worker_group import WorkerGroup, alone

SCRIPT, CASE = "support.cases:train", "many"
SAVED = 6  # Number of steps in the checkpoint.


@pytest.mark.parametrize("syncing", [True, False], ids=["syncing", "stale state"])
@pytest.mark.slow
def test_run_resumes_from_latest_checkpoint(
    endpoint: Endpoint, tmp_path: Path, *, syncing: bool
) -> None:
    with WorkerGroup(endpoint, tmp_path, SCRIPT, case=CASE, checkpoints=True) as group:
        group.start("w0", "w1", hold={"w0": (SAVED + 2, 0), "w1": (2, 0)})
        group.world("w0", "w1")
        group.held("w1")
        group.publish(CheckpointRequested(at_step=SAVED, reason="test"))
        group.world("w0")  # w1 is frozen and evicted.
        group.held("w0")
        group.until(lambda: group.of(CheckpointCommitted))
        if syncing:  # w0 is inside a micro-batch, so it cannot send its state.
            group.go("w1")
            group.until(lambda: group.registered("w1").incarnation == 2)
            group.world("w0", "w1", planned=True)
            group.until(lambda: "w1" in group.heartbeats and group.heartbeats["w1"].phase == "sync")
            group.kill("w0")
        else:
            group.kill("w0")
            group.pause()
            group.go("w1")
        group.until(lambda: group.registered("w1").incarnation == 2)
        group.world("w1")
        group.until(lambda: group.processes["w1"].exitcode is not None)
        assert "in the middle of step 2" in group.failure("w1")
        group._incarnations["w1"] = 2
        group.start("w1")  # Restart the worker, as its agent would.
        group.world("w1")
        result = group.finish("w1")["w1"]
        assert [(e.step, e.checkpoint) for e in group.of(CheckpointRestored)] == [
            (SAVED, f"run-1-g2n{SAVED}")
        ]
    assert result["final"] == alone(SCRIPT, tmp_path, case=CASE)["final"]
