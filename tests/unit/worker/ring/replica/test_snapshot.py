"""Tests that a snapshot holds the state of its step, even if the model changes during or after the
copy.
"""

from __future__ import annotations

import gc
import tempfile
import threading
import weakref
from pathlib import Path
from typing import Any

import pytest
import torch

from reknit._utils.errors import StateError
from reknit.worker.process.memory import free_memory, total_memory
from reknit.worker.ring.replica import snapshotter as module
from reknit.worker.ring.replica.serialization import load
from reknit.worker.ring.replica.snapshot_contents import Snapshot
from reknit.worker.ring.replica.snapshotter import Snapshotter
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.state.snapshots.memory import SnapshotMemory
from support.checkpoints import Model


def restored(snapshot: Snapshot) -> int:
    model = Model(-1)
    load(Tracked(model=model), snapshot.layout, snapshot.memory)
    return model.encoded_step()


def take(snapshotter: Snapshotter, step: int) -> Snapshot:
    future = snapshotter.start(step, chain=1, generation=2)
    snapshotter.wait()
    return future.result(0)


class Gate:
    """Blocks snapshot copies until `open` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.open = threading.Event()
        real = module.write

        def write(*args: Any) -> None:
            assert self.open.wait(30)
            real(*args)

        monkeypatch.setattr(module, "write", write)


def test_snapshot_holds_state_of_its_step() -> None:
    model = Model(3)
    snapshot = take(Snapshotter(Tracked(model=model)), 3)
    model.set(4)
    assert restored(snapshot) == 3
    assert (snapshot.step, snapshot.chain, snapshot.generation) == (3, 1, 2)


def test_snapshot_is_unaffected_by_buffer_changes_during_copy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gate = Gate(monkeypatch)
    model = Model(3)
    snapshotter = Snapshotter(Tracked(model=model))
    future = snapshotter.start(3, chain=0, generation=0)
    model.step.fill_(99)
    gate.open.set()
    snapshotter.wait()
    assert restored(future.result(0)) == 3


def test_wait_returns_only_when_the_copy_is_done(monkeypatch: pytest.MonkeyPatch) -> None:
    gate = Gate(monkeypatch)
    model = Model(3)
    snapshotter = Snapshotter(Tracked(model=model))
    future = snapshotter.start(3, chain=0, generation=0)
    waited = threading.Event()

    def main() -> None:
        snapshotter.wait()
        assert future.done()
        model.set(4)
        waited.set()

    thread = threading.Thread(target=main)
    thread.start()
    assert not waited.wait(0.05)
    gate.open.set()
    thread.join(30)
    assert waited.is_set()
    assert restored(future.result(0)) == 3


def address(snapshot: Snapshot) -> int:
    return torch.frombuffer(snapshot.memory, dtype=torch.uint8).data_ptr()


def test_memory_is_reused_only_when_unreferenced() -> None:
    model = Model(1)
    snapshotter = Snapshotter(Tracked(model=model), max_cached_bytes=2**20)
    first = take(snapshotter, 1)
    model.set(2)
    second = take(snapshotter, 2)
    assert address(first) != address(second)
    place, other = address(first), first
    del first
    model.set(3)
    third = take(snapshotter, 3)
    assert address(third) != place
    del other
    model.set(4)
    fourth = take(snapshotter, 4)
    assert address(fourth) == place
    assert [restored(s) for s in (second, third, fourth)] == [2, 3, 4]


def test_memory_is_not_reused_while_slice_is_referenced() -> None:
    model = Model(1)
    snapshotter = Snapshotter(Tracked(model=model), max_cached_bytes=2**20)
    snapshot = take(snapshotter, 1)
    place, sent = address(snapshot), snapshot.memory[10:20]
    del snapshot
    gc.collect()
    model.set(2)
    second = take(snapshotter, 2)
    assert address(second) != place  # A slice is still being sent.
    del sent
    gc.collect()
    assert address(take(snapshotter, 3)) == place


def test_prepared_memory_is_used() -> None:
    snapshotter = Snapshotter(Tracked(model=Model(1)), max_cached_bytes=2**20)
    snapshotter.prepare()
    snapshotter.prepare()
    snapshot = take(snapshotter, 1)
    assert restored(snapshot) == 1
    assert len(snapshotter._pool._idle_buffers) == 0


def test_no_buffer_is_kept_when_state_is_too_large() -> None:
    snapshotter = Snapshotter(Tracked(model=Model(1)), max_cached_bytes=1000)
    snapshotter.prepare()
    assert restored(take(snapshotter, 1)) == 1
    assert snapshotter._pool._idle_buffers == []


def test_partial_snapshot_holds_only_its_byte_range() -> None:
    snapshotter = Snapshotter(Tracked(model=Model(1)))
    part = snapshotter.start(
        1, chain=1, generation=2, part=lambda total: range(4096, total)
    ).result(30)
    assert (part.offset, bytes(part.memory)) == (4096, bytes(take(snapshotter, 1).memory[4096:]))


def test_copy_for_joining_worker_uses_and_releases_reserved_memory() -> None:
    model = Model(1)
    snapshotter = Snapshotter(Tracked(model=model))
    whole = bytes(take(snapshotter, 1).memory)
    held = snapshotter.reserve_for_joining_worker()
    assert isinstance(held, SnapshotMemory)
    place = torch.frombuffer(held.reserve(1), dtype=torch.uint8).data_ptr()
    future = snapshotter.start(1, chain=1, generation=2, for_joining_workers=True)
    snapshotter.wait()
    copy = future.result(0)
    assert bytes(copy.memory) == whole
    assert address(copy) == place
    del copy, future
    assert held.size == 0


def test_unused_reserved_memory_is_freed() -> None:
    snapshotter = Snapshotter(Tracked(model=Model(1)))
    snapshotter.measure()
    gone = weakref.ref(snapshotter.reserve_for_joining_worker())
    gc.collect()
    assert gone() is None
    future = snapshotter.start(1, chain=1, generation=2, for_joining_workers=True)
    snapshotter.wait()
    assert restored(future.result(0)) == 1


def test_memory_grows_with_the_state() -> None:
    model = Model(1)
    optimizer = torch.optim.Adam(model.parameters())
    snapshotter = Snapshotter(Tracked(model=model, optimizer=optimizer))
    first = take(snapshotter, 1).layout.total
    model.weight.sum().backward()
    optimizer.step()
    second = take(snapshotter, 2)
    assert second.layout.total > 2 * first
    assert len(second.memory) == second.layout.total


def test_begin_raises_for_unserializable_state() -> None:
    class Unserializable:
        def state_dict(self) -> Any:
            return {"f": print}

        def load_state_dict(self, state: Any) -> None: ...

    with pytest.raises(StateError, match=r"odd\.f"):
        Snapshotter(Tracked(odd=Unserializable())).start(0, chain=0, generation=0)


# Low memory


def test_snapshot_spills_to_file_when_memory_is_low(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr("reknit.worker.state.snapshots.memory.free_memory", lambda: 0)
    memory = SnapshotMemory()
    array = memory.reserve(100_000)
    assert str(tmp_path) in Path("/proc/self/maps").read_text()
    assert array.shape == (100_000,)
    array[:] = 7
    assert memory.reserve(1000)[999] == 7
    assert list(tmp_path.iterdir()) == []


def test_future_fails_without_memory_or_disk_and_next_snapshot_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshotter = Snapshotter(Tracked(model=Model(1)))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    monkeypatch.setattr("reknit.worker.state.snapshots.memory.free_memory", lambda: 0)
    future = snapshotter.start(1, chain=0, generation=0)
    snapshotter.wait()
    error = future.exception(0)
    assert isinstance(error, StateError)
    assert "MB of memory are free" in str(error)
    assert error.hint
    monkeypatch.undo()
    assert restored(take(snapshotter, 2)) == 1


def test_free_memory_is_plausible() -> None:
    assert 0 < free_memory() < 1 << 50


def test_total_memory_is_limited_by_parent_cgroup(tmp_path: Path) -> None:
    (tmp_path / "pod/worker").mkdir(parents=True)
    (tmp_path / "own").write_text("0::/pod/worker\n")
    (tmp_path / "pod/memory.max").write_text("1000000\n")
    (tmp_path / "pod/worker/memory.max").write_text("max\n")
    assert total_memory(tmp_path, tmp_path / "own") == 1_000_000
