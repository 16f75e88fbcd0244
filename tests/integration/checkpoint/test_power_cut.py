"""Tests that the latest announced checkpoint survives a power failure at any point, even after a
process crash.
"""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

import pytest

from reknit.checkpoint.chunks import verify
from reknit.checkpoint.commit import commit
from reknit.checkpoint.directory import list_manifests
from reknit.checkpoint.lineage import RunSelection
from reknit.checkpoint.manifest import MANIFEST
from reknit.services.checkpoint.app import clean_up_checkpoints
from support.checkpoints import JOB, RUN, Model, catalog_after, open_latest, write_files
from support.worker.power_cut import Killed, Recorder, Tree, cuts, lay

CHUNK = 16384
"""Chunk size in bytes. The test state then has two chunks and an index."""


def clean_up(root: Path, step: int) -> None:
    clean_up_checkpoints(root, JOB, RUN, keep=1, catalog=catalog_after(f"{RUN}-{step}", step))


def save(root: Path, recorder: Recorder, step: int) -> None:
    """Simulate two workers that write a checkpoint and the service that deletes the previous one,
    despite crashes.
    """
    draft = None
    while True:
        with contextlib.suppress(Killed):
            draft = draft or write_files(
                root, step, f"{RUN}-{step}", ["w0", "w1"], chunk_bytes=CHUNK
            )
            commit(root, draft, event_log=None)
            recorder.promise(step)
            clean_up(root, step)
            return
        recorder.restart()
        clean_up(root, step - 1)  # The service may find a manifest that is not durable yet.


def resumable_step(directory: Path) -> int:
    """Load and validate the checkpoint that a run would resume from, and return its step, or 0 if
    there is none.
    """
    restored, skipped = open_latest(directory, JOB, RunSelection(RUN))
    assert not skipped
    if restored is None:
        return 0
    model = Model(-1)
    restored.load_into(model)
    assert model.encoded_step() == restored.manifest.step
    return restored.manifest.step


def check_disk_state(seen: set[object], promised: int, tree: Tree, directory: Path) -> None:
    """Assert that the announced step or a later one can be resumed, both before and after
    cleanup.
    """
    if (key := (promised, frozenset(tree.items()))) in seen:
        return
    seen.add(key)
    lay(tree, directory)
    for item in list_manifests(directory, JOB):  # Even one that is being deleted is complete.
        verify(item.path)
    step_found = resumable_step(directory)
    assert step_found >= promised, (
        f"step {promised} was announced, but step {step_found} was found in {sorted(tree)}"
    )
    clean_up(directory, step_found)
    assert resumable_step(directory) == step_found


def test_checkpoint_survives_power_failure_when_its_successor_is_not_durable_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)  # The disk is simulated.
    root = tmp_path / "before"
    root.mkdir()
    with Recorder(root) as recorder:
        save(root, recorder, 1)
        recorder.kill_after_rename_to = MANIFEST
        save(root, recorder, 2)
    assert recorder.kill_after_rename_to is None
    seen: set[object] = set()
    for promised, tree in cuts(recorder.operations):
        check_disk_state(seen, promised, tree, tmp_path / "after")


# https://github.com/KempnerInstitute/KempnerForge/issues/102: the previous checkpoint was deleted
# too early.
@pytest.mark.parametrize("every", [1])
@pytest.mark.slow
def test_announced_checkpoint_survives_power_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, every: int
) -> None:
    # Manifests contain a timestamp. Fixing it lets identical disk states be deduplicated.
    monkeypatch.setattr(time, "time", lambda: 1.0)
    monkeypatch.setattr(os, "fsync", lambda _: None)  # The disk is simulated.
    seen: set[object] = set()
    kills = [-1]
    for kill in kills:
        root = tmp_path / f"killed-{kill}"
        root.mkdir()
        with Recorder(root, kill) as recorder:
            for step in (1, 2):
                save(root, recorder, step)
        if kill < 0:
            kills += range(0, len(recorder.operations), every)
        for promised, tree in cuts(recorder.operations, kill, draws=6 if kill < 0 else 0):
            check_disk_state(seen, promised, tree, tmp_path / "after")
    print(f"{len(kills)} histories, {len(seen)} states")
    assert len(seen) > 50
