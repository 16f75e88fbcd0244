"""Tests for the link between the checkpoints of a resumed run and those of the earlier run."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit.checkpoint.manifest import MANIFEST, list_manifests, read_manifest
from reknit.checkpoint.policy import find_deletable
from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.worker.process import agent_channel
from reknit.worker.state.checkpoints.pending import Outcome, PendingCheckpoint
from reknit.worker.state.checkpoints.rank_checkpoints import Checkpoints
from reknit.worker.state.group import Group
from reknit.worker.state.snapshots.parts import Part
from support.checkpoints import JOB, RUN, save


def test_retention_covers_the_resumed_run_when_no_checkpoint_was_listed_at_the_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ranks that resume from memory do not wait for an unreachable object store."""
    monkeypatch.setenv("WORLD_SIZE", "1")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "1")
    earlier, written = save(tmp_path, 10), save(tmp_path, 20, run="new")
    manifest = read_manifest(written)
    (written / MANIFEST).unlink()
    context = WorkerContext(
        endpoint=Endpoint(url=""),
        job=JOB,
        run="new",
        node="n",
        worker="n-0",
        incarnation=1,
        checkpoint_dir=str(tmp_path),
        resume=True,
        resume_run=RUN,
    )
    pending = PendingCheckpoint(manifest.checkpoint, [Part(step=20, rank=0, world_size=1)])
    agent, rank = agent_channel.pair()
    with agent, rank:
        Checkpoints(Group(), rank, context)._commit(pending, [Outcome(list(manifest.files), True, None, 0.0)])
    assert [path for path, *_ in find_deletable(list_manifests(tmp_path, JOB), run="new", keep=1)] == [earlier]
