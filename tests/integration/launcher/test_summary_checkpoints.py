"""The summary offers only a checkpoint that this node finds in its directory."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from harness.checkpoints import add_empty_checkpoint
from reknit.events import CheckpointCommitted, JobSubmitted
from reknit.job.status.model import Status
from reknit.launcher.summary import RunSummary, update_status_from_storage
from support.launcher_output import RecordingConsole


@pytest.mark.parametrize(("local_step", "is_offered"), [(None, False), (10, False), (20, True)])
def test_checkpoint_is_not_offered_when_it_exists_only_on_another_node(
    tmp_path: Path, local_step: int | None, is_offered: bool
) -> None:
    spec = JobSubmitted("r", "train.py", max_nodes=3, checkpoint_dir=str(tmp_path))
    status = Status("j")
    status.apply(spec)
    status.apply(CheckpointCommitted("r-g1n2", 20, f"{tmp_path}/j/step-20", bytes=1, seconds=0.0))
    if local_step:
        add_empty_checkpoint(tmp_path, "j", run="r", step=local_step)

    run: Any = SimpleNamespace(spec=spec, status=status, job="j")
    asyncio.run(update_status_from_storage(run, RecordingConsole()))
    summary = RunSummary(status, "stopped", "SIGTERM")
    text = "\n".join(line for line, _ in [*summary.lines(), *summary.advice(str)])
    for offer in "latest checkpoint at step 20", "to resume", "checkpoints export":
        assert (offer in text) == is_offered
    assert ("is on another node" in text) != is_offered
