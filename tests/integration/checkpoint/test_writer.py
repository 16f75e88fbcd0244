"""Tests for the checkpoint writer: file contents, error reporting, cancellation and full disks."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from safetensors import safe_open
from safetensors.numpy import load_file

from reknit.checkpoint.manifest import directory_name, write_manifest
from reknit.checkpoint.restore import read_checkpoint
from reknit.checkpoint.tensor_layout import Index, chunk_count
from reknit.events import CheckpointFailed, CheckpointWritten
from reknit.runtime.atomic_file import DurableFile, make_directory
from reknit.worker.state.checkpoints import writer as module
from reknit.worker.state.checkpoints.writer import Writer
from support.checkpoints import CHUNK, JOB, Model, latest_verified, manifest_of, save, snapshot, write_files


def test_chunks_are_safetensors_files_with_metadata(tmp_path: Path) -> None:
    path = save(tmp_path, 12, "c")
    files = sorted(path.glob("chunk-*"))
    flat = b""
    for number, file in enumerate(files):
        flat += load_file(file)["flat"].tobytes()
        with safe_open(file, "np") as opened:
            assert opened.metadata() == {
                "checkpoint": "c",
                "chunk": str(number),
                "first": str(number * CHUNK),
                "step": "12",
            }
    copied = snapshot(12)
    assert flat == bytes(copied.memory)
    index = Index.decode(next(path.glob("index-*")).read_bytes())
    assert index.layout == copied.layout
    assert index.chunks == len(files) == chunk_count(copied.layout.total, CHUNK)


@pytest.mark.parametrize("workers", [1, 2, 3, 7, 20])
def test_saved_state_is_independent_of_writer_count(tmp_path: Path, workers: int) -> None:
    path = save(tmp_path, 5, workers=[f"w{i}" for i in range(workers)])
    restored = read_checkpoint(path)
    assert bytes(restored.memory) == bytes(snapshot(5).memory)


def test_reported_files_match_disk(tmp_path: Path) -> None:
    events = write_files(tmp_path, 5, "c", ["w0", "w1"])
    assert len(events) == len({w.file for w in events if isinstance(w, CheckpointWritten)})
    for w in events:
        assert isinstance(w, CheckpointWritten)
        assert (tmp_path / JOB / directory_name(5, "c") / w.file).stat().st_size == w.bytes
        assert (w.step, w.chain, w.generation, w.writers) == (5, 7, 1, ("w0", "w1"))
    assert not list((tmp_path / JOB).rglob("*.tmp"))


def test_empty_state_has_index_and_one_chunk(tmp_path: Path) -> None:
    from reknit.worker.ring.training.snapshotter import Snapshotter
    from reknit.worker.ring.training.tracked import Tracked

    snapshotter = Snapshotter(Tracked())
    future = snapshotter.begin(0, chain=0, generation=0)
    snapshotter.wait()
    events: list[CheckpointWritten | CheckpointFailed] = []
    writer = Writer("w", job=JOB, checkpoint_dir=tmp_path, post=events.append)
    writer.write(future.result(0), "c", (-1, 0))
    assert writer.close(30)
    written = [w for w in events if isinstance(w, CheckpointWritten)]
    path = tmp_path / JOB / directory_name(0, "c")
    write_manifest(path, manifest_of(tmp_path, written))
    assert len(read_checkpoint(path).memory) == 0


def test_write_error_is_reported_once_and_writer_recovers(tmp_path: Path) -> None:
    (tmp_path / JOB).write_text("a file is in the way")
    events: list[CheckpointWritten | CheckpointFailed] = []
    writer = Writer("w1", job=JOB, checkpoint_dir=tmp_path, post=events.append)
    writer.write(snapshot(5), "c", (0,))
    writer.write(snapshot(5), "c", (1,))
    assert writer._thread is not None
    wait_for(lambda: not writer._requests and events)
    assert [type(x) for x in events] == [CheckpointFailed]
    assert isinstance(events[0], CheckpointFailed)
    assert events[0].worker == "w1"
    assert "w1 cannot write to" in events[0].reason
    assert "File exists" in events[0].reason
    (tmp_path / JOB).unlink()
    writer.write(snapshot(6), "d", (-1, 0))
    assert writer.close(30)
    assert [x.checkpoint for x in events] == ["c", "d", "d"]


def wait_for(condition: object, seconds: float = 30.0) -> None:
    import time

    end = time.monotonic() + seconds
    while not condition():  # type: ignore[operator]
        assert time.monotonic() < end
        time.sleep(0.005)


def test_cancelled_checkpoint_leaves_no_partial_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_PIECE", 512)
    writing, cancelled = threading.Event(), threading.Event()
    real = DurableFile.write

    def slow(self: DurableFile, data: memoryview | bytes) -> None:
        real(self, data)
        if self.written > 1000:
            writing.set()
            assert cancelled.wait(30)

    monkeypatch.setattr(DurableFile, "write", slow)
    events: list[CheckpointWritten | CheckpointFailed] = []
    writer = Writer("w", job=JOB, checkpoint_dir=tmp_path, post=events.append, chunk_bytes=CHUNK)
    copied = snapshot(5)
    writer.write(copied, "c", (0, 1, 2))
    assert writing.wait(30)
    writer.cancel("c")
    cancelled.set()
    assert writer.close(30)
    assert events == []
    assert list((tmp_path / JOB).rglob("*.*")) == []


@pytest.mark.parametrize("early", [True, False])
def test_files_removed_by_service_are_not_reported_as_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, early: bool
) -> None:
    removed = threading.Event()
    real = DurableFile.write

    def write(self: DurableFile, data: memoryview | bytes) -> None:
        real(self, data)
        if early:
            writer.cancel("c")
        self.temp.unlink(missing_ok=True)
        removed.set()

    monkeypatch.setattr(DurableFile, "write", write)
    monkeypatch.setattr(module, "CANCELLATION_TIMEOUT", 60.0)
    events: list[CheckpointWritten | CheckpointFailed] = []
    writer = Writer("w", job=JOB, checkpoint_dir=tmp_path, post=events.append)
    writer.write(snapshot(5), "c", (0,))
    assert removed.wait(30)
    if not early:
        assert not writer.close(0.1), "the writer must wait for the cancellation"
        writer.cancel("c")
    assert writer.close(30)
    assert events == []


@pytest.mark.parametrize("of", ["parent", "root", "checkpoint"])
def test_directory_removed_during_write_fails_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, of: str
) -> None:
    root = tmp_path / "parent" / "root"
    gone = {"parent": root.parent, "root": root, "checkpoint": root / JOB / directory_name(5, "c")}[of]
    real = DurableFile.write

    def write(self: DurableFile, data: memoryview | bytes) -> None:
        real(self, data)
        if self.path.parent.name.endswith("-c"):
            shutil.rmtree(gone, ignore_errors=True)

    monkeypatch.setattr(DurableFile, "write", write)
    monkeypatch.setattr(module, "CANCELLATION_TIMEOUT", 0.05)
    events: list[CheckpointWritten | CheckpointFailed] = []
    writer = Writer("w", job=JOB, checkpoint_dir=root, post=events.append)
    writer.write(snapshot(5), "c", (-1, 0))
    writer.write(snapshot(6), "d", (-1, 0))
    assert writer.close(30)
    assert [type(x) for x in events] == [CheckpointFailed, CheckpointWritten, CheckpointWritten]
    assert isinstance(events[0], CheckpointFailed)
    assert events[0].reason.startswith("w cannot write to ")
    assert events[0].reason.endswith("No such file or directory")
    assert [x.checkpoint for x in events] == ["c", "d", "d"], "the next checkpoint must recreate the directories"


def test_uncreatable_directory_fails_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CANCELLATION_TIMEOUT", 0.05)
    events: list[CheckpointWritten | CheckpointFailed] = []
    writer = Writer("w", job=JOB, checkpoint_dir=Path("/proc/x"), post=events.append)
    for step in (5, 10):
        writer.write(snapshot(step), f"c{step}", (-1, 0))
    assert writer.close(30)
    assert [type(x) for x in events] == [CheckpointFailed, CheckpointFailed]
    assert all("No such file or directory" in x.reason for x in events if isinstance(x, CheckpointFailed))


def test_callback_exception_affects_only_one_checkpoint(tmp_path: Path) -> None:
    events: list[str] = []

    def report(event: CheckpointWritten | CheckpointFailed) -> None:
        events.append(event.checkpoint)
        if event.checkpoint == "a":
            raise RuntimeError("the bus is closed")

    writer = Writer("w", job=JOB, checkpoint_dir=tmp_path, post=report)
    writer.write(snapshot(1), "a", (0,))
    writer.write(snapshot(2), "b", (0,))
    assert writer.close(30)
    assert events == ["a", "a", "b"]  # The second report is the failure.


def test_unexpected_error_fails_checkpoint(tmp_path: Path) -> None:
    def finite(_snapshot: object) -> bool:
        raise MemoryError

    events: list[CheckpointWritten | CheckpointFailed] = []
    writer = Writer("w", job=JOB, checkpoint_dir=tmp_path, post=events.append, finite=finite)
    writer.write(snapshot(1), "a", (0,))
    assert writer.close(30)
    assert [type(event) for event in events] == [CheckpointFailed]


# ------------------------------------------------------------------------------------------------- durable files


def test_file_is_fsynced_before_rename(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[tuple[str, int]] = []
    real = os.fsync

    def fsync(fd: int) -> None:
        path = Path(f"/proc/self/fd/{fd}").readlink()
        seen.append(("directory" if path.is_dir() else path.name, path.stat().st_size if path.is_file() else -1))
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


# ----------------------------------------------------------------------------------------------------- full disk


FULL_DISK = """
import os, sys, subprocess
from pathlib import Path
sys.path.insert(0, sys.argv[2])
root = Path(sys.argv[1])
mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", str(root)], capture_output=True, text=True)
if mounted.returncode:
    print("SKIP", mounted.stderr.strip()); sys.exit()
import torch
from reknit.events import CheckpointFailed, CheckpointWritten
from reknit.checkpoint.manifest import directory_name, write_manifest, assign, file_numbers
from reknit.checkpoint.tensor_layout import chunk_count
from reknit.worker.state.checkpoints.writer import Writer
from reknit.worker.ring.training.snapshotter import Snapshotter
from reknit.worker.ring.training.tracked import Tracked
from reknit.checkpoint.commit import commit
from reknit.checkpoint.delete import delete
from reknit.services.checkpoint import cleanup
from support.checkpoints import JOB, manifest_of, latest_verified

model = torch.nn.Linear(1500, 1000)  # 6 MB
events = []
writer = Writer("w0", job=JOB, checkpoint_dir=root, post=events.append, chunk_bytes=1 << 20)
snapshotter = Snapshotter(Tracked(model=model))

def attempt(step):
    import time
    events.clear()
    future = snapshotter.begin(step, chain=0, generation=0)
    snapshotter.wait()
    snapshot = future.result(0)
    numbers = file_numbers(chunk_count(snapshot.layout.total, 1 << 20))
    writer.write(snapshot, f"c-{step}", tuple(numbers))
    end = time.monotonic() + 60
    while len(events) < len(numbers) and not any(isinstance(x, CheckpointFailed) for x in events):
        assert time.monotonic() < end
        time.sleep(0.005)
    del snapshot, future
    failed = [x for x in events if isinstance(x, CheckpointFailed)]
    if failed:
        return failed[0]
    write_manifest(root / JOB / directory_name(step, f"c-{step}"), manifest_of(root, events))
    return None

assert attempt(1) is None
assert attempt(2) is None
failed = attempt(3)                               # 12 of 16 MB are in use.
assert failed is not None and failed.worker == "w0", events
assert "No space left on device" in failed.reason, failed.reason
assert not list(root.rglob("*.tmp")), list(root.rglob("*.tmp"))
manifest, skipped = latest_verified(root, JOB)
assert manifest.step == 2 and skipped == (), (manifest, skipped)
cleanup.clean_up_checkpoints(root, JOB, "run-a", keep=5, aborted=["c-3"])     # The service does this after a failure.
assert not (root / JOB / "step-00000003-c-3").exists()
assert latest_verified(root, JOB)[0].step == 2
delete(root / JOB / "step-00000001-c-1")     # Free some space.
assert attempt(4) is None
assert latest_verified(root, JOB)[0].step == 4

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
    commit(root, draft)
except OSError as error:
    assert "No space left" in str(error)
else:
    raise AssertionError("the commit must fail on a full disk")
assert latest_verified(root, JOB)[0].step == 2
assert not list(root.rglob("*.tmp"))
filler.unlink()
commit(root, draft)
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
