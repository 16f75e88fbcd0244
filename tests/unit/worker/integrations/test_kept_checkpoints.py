"""A Trainer's files survive a repeated setup that deletes them."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from reknit.config.child_process_env import WORKER, Endpoint, WorkerContext, to_env
from reknit.worker.integrations import kept_checkpoints


def test_files_are_restored_when_a_successor_restarts_during_the_setup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = WorkerContext(
        endpoint=Endpoint(url=""), job="j", run="r", node="n", worker="w", incarnation=1
    )
    monkeypatch.setenv(WORKER, to_env(context))
    output = tmp_path / "out"
    weights = output / "checkpoint-4" / "weights"
    weights.parent.mkdir(parents=True)
    weights.write_text("best")
    kept_checkpoints.keep(output)
    kept_checkpoints.keep(output)
    shutil.rmtree(output)
    kept_checkpoints.keep(output)
    output.mkdir()
    kept_checkpoints.keep(output)
    kept_checkpoints.restore(output)
    assert sorted(tmp_path.rglob("*")) == [output, weights.parent, weights]
    assert weights.read_text() == "best"
