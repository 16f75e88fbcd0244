"""Tests that the latest announced checkpoint survives a power failure at any point, even after a process crash."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

import pytest

from reknit.checkpoint.commit import commit
from reknit.checkpoint.manifest import assign, file_numbers
from reknit.checkpoint.restore import latest_state
from reknit.checkpoint.tensor_layout import chunk_count
from reknit.events import CheckpointWritten
from reknit.services.checkpoint import cleanup
from reknit.worker.ring.training.serialization import load
from reknit.worker.ring.training.tracked import Tracked
from reknit.worker.state.checkpoints import writer as chunk_writer
from reknit.worker.state.checkpoints.writer import Writer
from support.checkpoints import JOB, RUN, Model, manifest_of, snapshot
from support.worker.power_cut import Killed, Recorder, Tree, cuts, lay

CHUNK = 16384
"""Chunk size in bytes. The test state then has two chunks and an index."""


def save(root: Path, recorder: Recorder, step: int) -> None:
    """Simulate two workers and the service writing a checkpoint and deleting the previous one, despite crashes."""
    checkpoint, copied, events = f"{RUN}-{step}", snapshot(step), list[CheckpointWritten]()
    before = [f"{RUN}-{earlier}" for earlier in range(1, step)]
    numbers = file_numbers(chunk_count(copied.layout.total, CHUNK))
    parts = assign(numbers, ["w0", "w1"])
    while missing := set(numbers) - {written.chunk for written in events}:
        for worker, part in parts.items():
            writer = Writer(worker, job=JOB, checkpoint_dir=root, post=events.append, chunk_bytes=CHUNK)  # type: ignore[arg-type]
            writer.write(copied, checkpoint, sorted(missing & {*part}))
            assert writer.close(30)
            if recorder.killed:
                recorder.restart()
                parts = {"w1": tuple(numbers)}  # The other worker also has a snapshot.
                break
    draft = manifest_of(root, events)
    while True:
        with contextlib.suppress(Killed):
            commit(root, draft)
            recorder.promise(step)
            cleanup.clean_up_checkpoints(root, JOB, RUN, keep=1, kept=[*before, checkpoint])
            return
        recorder.restart()
        # The restarted service cleans up first, and may abort a checkpoint that was almost committed.
        aborted = [checkpoint] if step % 2 else []
        for manifest in cleanup.clean_up_checkpoints(root, JOB, RUN, keep=1, aborted=aborted, kept=before).found:
            recorder.promise(manifest.step)
        if aborted:
            return


def resumable_step(directory: Path) -> int:
    """Load and validate the checkpoint that a run would resume from, and return its step, or 0 if there is none."""
    restored, skipped = latest_state(directory, JOB, run=RUN)
    assert not skipped
    if restored is None:
        return 0
    model = Model(-1)
    load(Tracked(model=model), restored.layout, restored.memory)
    assert model.encoded_step() == restored.manifest.step
    return restored.manifest.step


def check_disk_state(seen: set[object], promised: int, tree: Tree, directory: Path) -> None:
    """Assert that the announced step or a later one can be resumed, both before and after cleanup."""
    if (key := (promised, frozenset(tree.items()))) in seen:
        return
    seen.add(key)
    lay(tree, directory)
    step_found = resumable_step(directory)
    assert step_found >= promised, f"step {promised} was announced, but step {step_found} was found in {sorted(tree)}"
    kept = [f"{RUN}-{step}" for step in range(1, step_found + 1)]
    cleanup.clean_up_checkpoints(directory, JOB, RUN, keep=1, aborted=[f"{RUN}-{step_found + 1}"], kept=kept)
    assert resumable_step(directory) == step_found


# https://github.com/KempnerInstitute/KempnerForge/issues/102: the previous checkpoint was deleted too early.
@pytest.mark.parametrize("every", [1])
@pytest.mark.slow
def test_announced_checkpoint_survives_power_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, every: int
) -> None:
    # Manifests contain a timestamp. Fixing it lets identical disk states be deduplicated.
    monkeypatch.setattr(time, "time", lambda: 1.0)
    monkeypatch.setattr(os, "fsync", lambda _: None)  # The disk is simulated.
    monkeypatch.setattr(chunk_writer, "MAX_THREADS", 1)  # A single thread makes the order of operations deterministic.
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
