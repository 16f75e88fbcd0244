"""The optional record of the steps after a checkpoint, on a disk and in an object store."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit.checkpoint.directory import STEP_RECORD, delete, read_step_record, write_step_record
from reknit.checkpoint.manifest import MANIFEST
from reknit.checkpoint.storage import StoragePath, storage_path


@pytest.fixture(params=["", "memory:/"])
def checkpoint(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> StoragePath:
    monkeypatch.setattr("reknit.checkpoint.storage._EXTRAS", {"memory": ""})
    (tmp_path / "step").mkdir()
    path = storage_path(f"{request.param}{tmp_path}/step")
    (path / MANIFEST).write_bytes(b"{}")
    return path


def test_record_is_ignored_when_missing_or_damaged(checkpoint: StoragePath) -> None:
    assert read_step_record(checkpoint) is None
    write_step_record(checkpoint, b"first")
    write_step_record(checkpoint, b"second")
    assert read_step_record(checkpoint) == b"second"
    file = checkpoint / STEP_RECORD
    for damaged in (file.read_bytes()[:-1] + b"x", b""):
        file.write_bytes(damaged)
        assert read_step_record(checkpoint) is None


def test_record_neither_outlives_nor_recreates_its_checkpoint(checkpoint: StoragePath) -> None:
    write_step_record(checkpoint, b"before")
    delete(checkpoint)
    assert not checkpoint.exists()
    write_step_record(checkpoint, b"after")
    assert not checkpoint.exists()
