"""Scheduling and ordering of the checkpoints that workers commit while the broker is unreachable."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from reknit.checkpoint.commit import commit
from reknit.checkpoint.manifest import Manifest, StoredFile
from reknit.config.child_process_env import Endpoint, RunContext
from reknit.runtime.errors import CheckpointError
from reknit.worker.ring.protocol.checkpoint_timing import OfflineSchedule
from reknit.worker.ring.runtime.driver import checkpoint_policy


def schedule(**options: Any) -> OfflineSchedule:
    context = RunContext(endpoint=Endpoint(url=""), job="j", run="r", node="n", checkpoint_dir="saved", **options)
    return OfflineSchedule(checkpoint_policy(context), context.min_nodes, 0.0)


def save(root: Path, checkpoint: str, step: int, generation: int = 1) -> None:
    index, chunk = StoredFile(-1, "index-w.msgpack", 0, ""), StoredFile(0, "chunk-00000-w.safetensors", 0, "")
    draft = Manifest(checkpoint, 0, "j", "r", step, index, (chunk,), generation=generation)
    (directory := root / "j" / draft.directory).mkdir(parents=True)
    for stored in draft.files:
        (directory / stored.file).touch()
    commit(root, draft)


def test_schedule_waits_for_the_interval_and_the_previous_write() -> None:
    offline = schedule(checkpoint_every_steps=20)
    offline.restart(0.0, 23)
    assert [offline.is_due(1.0, step, writer=True, leaving=False) for step in (39, 40, 41)] == [False, True, True]
    assert not offline.is_due(1.0, 40, writer=False, leaving=False)
    offline.writing.add("r-offline23g1")
    assert not offline.is_due(1.0, 40, writer=True, leaving=False)


def test_leaving_worker_requests_one_checkpoint_when_too_few_nodes_may_remain() -> None:
    offline = schedule(min_nodes=2)
    assert offline.is_due(1.0, 5, writer=False, leaving=True)
    offline.restart(1.0, 5, leaving=True)
    assert not offline.is_due(2.0, 6, writer=False, leaving=True)


def test_commit_rejects_a_checkpoint_that_an_offline_checkpoint_has_overtaken(tmp_path: Path) -> None:
    """Otherwise the older state would count as the latest once the broker is back."""
    save(tmp_path, "r-offline40g1", 40)
    with pytest.raises(CheckpointError, match="step 40 is already saved"):
        save(tmp_path, "r-2", 20)
    save(tmp_path, "r-3", 30, generation=2)  # The run has fallen back to an earlier step.
