"""Tests that a checkpoint stays consistent when the script modifies weights while they are being
copied.
"""

from __future__ import annotations

from pathlib import Path

import pytest

import reknit
from reknit.config.child_process_env import Endpoint
from reknit.events import CheckpointCommitted, CheckpointFailed, CheckpointRequested
from support.scripts.changing import fade
from support.worker_group import WorkerGroup


@pytest.mark.slow
def test_checkpoint_is_consistent_when_weights_change_during_copy(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    with WorkerGroup(
        endpoint, tmp_path, f"{fade.__module__}:{fade.__name__}", checkpoints=True
    ) as group:
        group.start("w0")
        group.world("w0")

        def ended() -> list[int]:
            return [
                event.step
                for kind in (CheckpointCommitted, CheckpointFailed)
                for event in group.of(kind)
            ]

        for count in range(3):
            group.publish(CheckpointRequested(at_step=max(ended(), default=0) + 1))
            group.until(lambda count=count: len(ended()) > count)
        assert not group.of(CheckpointFailed)

    manifests = list((group.directory / "checkpoints").rglob("manifest.json"))
    assert manifests
    for manifest in manifests:
        state = reknit.load(manifest.parent)
        assert (state["model"]["weight"] == 0.5 ** state["reknit"]["step"]).all()
