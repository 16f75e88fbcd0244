"""The power fails at any moment, after any process was killed: the newest checkpoint that was told is there."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

import pytest

from reknit.checkpoint.commit import commit
from reknit.checkpoint.manifest import assign, file_numbers
from reknit.checkpoint.restore import newest_state
from reknit.checkpoint.tensor_layout import chunk_count
from reknit.events import CheckpointWritten
from reknit.services.checkpoint import cleanup
from reknit.worker.state import chunk_writer
from reknit.worker.state.chunk_writer import Writer
from reknit.worker.state.serialization import load
from reknit.worker.state.tracked import Tracked
from support.checkpoints import JOB, RUN, Model, manifest_of, snapshot
from support.worker.power_cut import Killed, Recorder, Tree, cuts, lay

CHUNK = 16384
"""Two chunks and an index."""


def save(root: Path, recorder: Recorder, step: int) -> None:
    """Two workers and the service make a checkpoint and let the one before go; whoever is killed, another goes on."""
    checkpoint, copied, said = f"{RUN}-{step}", snapshot(step), list[CheckpointWritten]()
    before = [f"{RUN}-{earlier}" for earlier in range(1, step)]
    numbers = file_numbers(chunk_count(copied.layout.total, CHUNK))
    parts = assign(numbers, ["w0", "w1"])
    while missing := set(numbers) - {written.chunk for written in said}:
        for worker, part in parts.items():
            writer = Writer(worker, job=JOB, checkpoint_dir=root, post=said.append, chunk_bytes=CHUNK)  # type: ignore[arg-type]
            writer.write(copied, checkpoint, sorted(missing & {*part}))
            assert writer.close(30)
            if recorder.killed:
                recorder.restart()
                parts = {"w1": tuple(numbers)}  # the other one holds the copy too
                break
    draft = manifest_of(root, said)
    while True:
        with contextlib.suppress(Killed):
            commit(root, draft)
            recorder.promise(step)
            cleanup.sweep(root, JOB, RUN, keep=1, kept=[*before, checkpoint])
            return
        recorder.restart()
        # the service is there again: it tidies up first, and may have given up what it had all but done
        given_up = [checkpoint] if step % 2 else []
        for manifest in cleanup.sweep(root, JOB, RUN, keep=1, given_up=given_up, kept=before).found:
            recorder.promise(manifest.step)
        if given_up:
            return


def found(folder: Path) -> int:
    """The step that a run would go on from, its state looked at; 0 if there is none."""
    restored, skipped = newest_state(folder, JOB, run=RUN)
    assert not skipped
    if restored is None:
        return 0
    model = Model(-1)
    load(Tracked(model=model), restored.layout, restored.memory)
    assert model.says() == restored.manifest.step
    return restored.manifest.step


def look(seen: set[object], promised: int, tree: Tree, folder: Path) -> None:
    """A run finds what was promised, or what is newer; tidying up takes nothing from it."""
    if (key := (promised, frozenset(tree.items()))) in seen:
        return
    seen.add(key)
    lay(tree, folder)
    there = found(folder)
    assert there >= promised, f"step {promised} was told, {there} is found in {sorted(tree)}"
    kept = [f"{RUN}-{step}" for step in range(1, there + 1)]
    cleanup.sweep(folder, JOB, RUN, keep=1, given_up=[f"{RUN}-{there + 1}"], kept=kept)
    assert found(folder) == there


# https://github.com/KempnerInstitute/KempnerForge/issues/102: the one before was deleted too early
@pytest.mark.parametrize("every", [5, pytest.param(1, marks=pytest.mark.slow)])
def test_the_newest_that_was_told_is_there_after_any_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, every: int
) -> None:
    monkeypatch.setattr(time, "time", lambda: 1.0)  # a manifest has its time: else no two histories meet in a state
    monkeypatch.setattr(os, "fsync", lambda _: None)  # the disk is played
    monkeypatch.setattr(chunk_writer, "AT_ONCE", 1)  # so that each history begins as the one before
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
            look(seen, promised, tree, tmp_path / "after")
    print(f"{len(kills)} histories, {len(seen)} states")
    assert len(seen) > 50
