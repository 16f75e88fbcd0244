"""Tests for the checkpoint writer: file contents, durability and full disks."""

from __future__ import annotations

import math
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from safetensors.numpy import load_file

from reknit._utils.atomic_file import DurableFile, make_directory
from reknit.worker.ring.tracked import Tracked
from reknit.worker.state.snapshots.parts import Part
from support.checkpoints import CHUNK, JOB, Model, latest_verified, save, snapshot, stored_bytes


def test_chunks_are_safetensors_files(tmp_path: Path) -> None:
    path = save(tmp_path, 12, "c")
    files = sorted(path.glob("chunk-*"))
    flat = b"".join(load_file(file)["flat"].tobytes() for file in files)
    copied = snapshot(12)
    assert flat == bytes(copied.data)
    index = next(path.glob("index-*")).read_bytes()
    assert msgspec.msgpack.decode(index, type=list[Part]) == [copied.part]
    assert len(files) == math.ceil(copied.part.size / CHUNK)


@pytest.mark.parametrize("workers", [1, 2, 3, 7, 20])
def test_saved_state_is_independent_of_writer_count(tmp_path: Path, workers: int) -> None:
    path = save(tmp_path, 5, workers=[f"w{i}" for i in range(workers)])
    assert stored_bytes(path) == bytes(snapshot(5).data)


def test_empty_state_has_index_and_one_chunk(tmp_path: Path) -> None:
    save(tmp_path, 0, tracked=Tracked())
    assert len(latest_verified(tmp_path, JOB)[0].chunks) == 1


# --- Durable files ---


def test_file_is_fsynced_before_rename(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[tuple[str, int]] = []
    real = os.fsync

    def fsync(fd: int) -> None:
        path = Path(f"/proc/self/fd/{fd}").readlink()
        seen.append(
            (
                "directory" if path.is_dir() else path.name,
                path.stat().st_size if path.is_file() else -1,
            )
        )
        assert path.is_dir() or not (tmp_path / "x").exists()
        real(fd)

    monkeypatch.setattr(os, "fsync", fsync)
    with DurableFile(tmp_path / "x") as file:
        file.write(b"a" * 10)
        file.write(memoryview(b"b" * 5))
    assert seen == [(file.temp.name, 15), ("directory", -1)]
    assert (tmp_path / "x").read_bytes() == b"a" * 10 + b"b" * 5


def test_write_error_preserves_existing_file(tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes(b"old")

    def fail() -> None:
        with DurableFile(tmp_path / "x") as file:
            file.write(b"new")
            raise RuntimeError

    with pytest.raises(RuntimeError):
        fail()
    assert (tmp_path / "x").read_bytes() == b"old"
    assert list(tmp_path.iterdir()) == [tmp_path / "x"]


def test_make_directory_creates_parents(tmp_path: Path) -> None:
    make_directory(tmp_path / "a" / "b" / "c")
    make_directory(tmp_path / "a" / "b" / "c")
    assert (tmp_path / "a" / "b" / "c").is_dir()


# --- Full disk ---


FULL_DISK = """
import os, sys, subprocess
from pathlib import Path
sys.path.insert(0, sys.argv[2])
root = Path(sys.argv[1])
command = ["mount", "-t", "tmpfs", "-o", "size=168k", "tmpfs", root]
mounted = subprocess.run(command, capture_output=True, text=True)
if mounted.returncode:
    print("SKIP", mounted.stderr.strip()); sys.exit()
from reknit.checkpoint.commit import commit
from reknit.checkpoint.directory import delete
from support.checkpoints import JOB, Saver, latest_verified
from harness.waiting import until

saver = Saver("w0", root)
# Each checkpoint needs about 68 kB.
first, second, failed = (saver.reach(saver.save(step)) for step in (1, 2, 3))
assert "No space left on device" in failed.last_error, failed.last_error
manifest, skipped = latest_verified(root, JOB)
assert manifest.step == 2 and skipped == (), (manifest, skipped)
until(lambda: not (root / JOB / failed.directory).exists(), what="the files are removed")
delete(root / JOB / first.directory)
assert saver.reach(saver.save(4)).is_committed

filler = root / "filler"                          # Fill the disk before the manifest is written.
with open(filler, "wb", buffering=0) as file:
    try:
        while True:
            file.write(b"x" * 4096)
    except OSError:
        pass
draft = latest_verified(root, JOB)[0]
(root / JOB / draft.directory / "manifest.json").unlink()
with open(filler, "ab", buffering=0) as file:
    try:
        while True:
            file.write(b"x" * 4096)
    except OSError:
        pass
try:
    commit(root, draft, event_log=None)
except OSError as error:
    assert "No space left" in str(error)
else:
    raise AssertionError("the commit must fail on a full disk")
assert latest_verified(root, JOB)[0].step == 2
assert not list(root.rglob("*.tmp"))
filler.unlink()
commit(root, draft, event_log=None)
assert latest_verified(root, JOB)[0].step == 4
print("DONE")
"""


# https://github.com/sml2h3/dddd_trainer/issues/36: the latest checkpoint was a truncated file.
@pytest.mark.slow
def test_full_disk_is_reported_and_previous_checkpoint_survives(tmp_path: Path) -> None:
    root = tmp_path / "disk"
    root.mkdir()
    script = tmp_path / "script.py"
    script.write_text(FULL_DISK)
    tests = str(Path(__file__).parents[2])
    namespace = ["unshare", "--mount", "--propagation", "private"]
    if os.geteuid() != 0:
        namespace = ["unshare", "--user", "--map-root-user", "--mount", "--propagation", "private"]
    done = subprocess.run(
        [*namespace, sys.executable, str(script), str(root), tests],
        check=False,
        capture_output=True,
        text=True,
        timeout=100,
    )
    if "SKIP" in done.stdout or "unshare" in done.stderr:
        pytest.skip(f"no mount namespace here: {done.stdout}{done.stderr}")
    assert done.stdout.strip().endswith("DONE"), done.stdout + done.stderr
    assert list(root.iterdir()) == []


def test_fixture_model_detects_torn_state() -> None:
    model = Model(3)
    model.weight.data[7] = 0
    with pytest.raises(AssertionError, match="torn"):
        model.encoded_step()
    assert latest_verified(Path("/nonexistent"), JOB) == (None, ())
