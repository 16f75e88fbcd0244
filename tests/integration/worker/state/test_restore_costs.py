"""A restore reads bounded pieces and few shard tables, and verifies every read."""

from __future__ import annotations

import threading
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from reknit._utils.errors import CheckpointError, StateError
from reknit.checkpoint.description import Description, ShardGrid, Slice, StoredTensor
from reknit.worker.device.checksums import (
    RunningChecksum,
    checksums,
    device_checksums,
)
from reknit.worker.restart.snapshots.sharing import agree_on_part
from reknit.worker.state.group import Group
from reknit.worker.state.items.capture import capture
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.restore import Restorer
from reknit.worker.state.snapshots import saved as saved_module
from reknit.worker.state.snapshots import tensor_reads
from reknit.worker.state.snapshots.contents import append_metadata
from reknit.worker.state.snapshots.parts import Part
from reknit.worker.state.snapshots.saved import SavedState
from reknit.worker.state.tensors.dtensors import Block

PIECE_BYTES = 256


class Buffers:
    """A snapshot with two copies of each part, which records the rank and the size of each read."""

    max_copies = 2

    def __init__(self, parts: list[tuple[Part, bytes]]) -> None:
        self.parts = [part for part, _ in parts]
        self.data = [np.stack([np.frombuffer(data, np.uint8)] * 2) for _, data in parts]
        self.reads: list[tuple[int, int]] = []

    def read_into(self, rank: int, offset: int, target: np.ndarray, copy: int) -> None:
        size = len(target)
        self.reads.append((rank, size))
        target[:] = self.data[rank][copy, offset : offset + size]

    def close(self) -> None:
        self.reads.clear()


def snapshot_of(**values: Any) -> Buffers:
    contents = agree_on_part(
        capture(Items(values), values), b"", Part(step=1, rank=0, world_size=1), Group()
    )
    written = contents.write(np.zeros(contents.part.size, np.uint8), set())
    return Buffers([(written.part, written.data.tobytes())])


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tensor_reads, "_PIECE_BYTES", PIECE_BYTES)
    monkeypatch.setattr(saved_module, "CACHE_BYTES", PIECE_BYTES)


@pytest.mark.parametrize(("only_cached", "passes"), [(True, 1), (False, 2)])
def test_weights_are_read_in_pieces_into_the_tensors_of_their_module(
    only_cached: bool, passes: int
) -> None:
    original, model = (nn.Conv2d(8, 8, 3).to(memory_format=torch.channels_last) for _ in range(2))
    received = {}
    model.register_load_state_dict_pre_hook(lambda _, state, *__: received.update(state))
    source = snapshot_of(model=original)
    saved = SavedState(source, 0, 1)
    source.reads.clear()
    saved.verify(dict, only_cached=only_cached)
    Restorer(Items({"model": model}), saved).restore(["model"], is_true_on_all=bool)
    sizes = [size for _, size in source.reads]
    assert max(sizes) <= PIECE_BYTES
    assert sum(sizes) == passes * model.weight.nbytes + model.bias.nbytes
    assert received["weight"].data_ptr() == model.weight.data_ptr()
    assert torch.equal(model.weight, original.weight)


@pytest.mark.parametrize("inference_mode", [False, True])
def test_cpu_tensors_are_read_concurrently(
    inference_mode: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create() -> dict[str, Any]:
        model = nn.Linear(4, 4)
        model.weight.grad, model.bias.grad = torch.rand(4, 4), torch.rand(4)
        return {"model": model, "average": [torch.rand(4), torch.rand(4)]}

    def read_in_pairs(*args: Any) -> None:
        barrier.wait()
        Buffers.read_into(source, *args)

    barrier = threading.Barrier(2, timeout=60)
    original, values = create(), create()
    source = snapshot_of(**original)
    restorer = Restorer(Items({"model": values["model"]}), SavedState(source, 0, 1))
    monkeypatch.setattr(source, "read_into", read_in_pairs)
    with torch.inference_mode(inference_mode):
        restorer.restore(["model"], is_true_on_all=bool)
        loaded = values["model"].state_dict(), restorer.decode_item("average")
    expected = original["model"].state_dict(), original["average"]
    torch.testing.assert_close(loaded, expected, rtol=0, atol=0)
    assert torch.equal(values["model"].weight.grad, original["model"].weight.grad)


def snapshot_with_shards(paths_by_rank: list[list[str]]) -> Buffers:
    parts = []
    for rank, paths in enumerate(paths_by_rank):
        shards = [StoredTensor(path, "uint8", (0,), "cpu", 0, sharded_like=path) for path in paths]
        header = Part(step=1, rank=rank, world_size=len(paths_by_rank))
        description = Description(tensors=tuple(shards), items={})
        parts.append(append_metadata(header, [Slice(rank, 0, 0, 0)], description))
    return Buffers(parts)


@pytest.mark.parametrize("common", [[], ["model"]])
def test_resize_rejects_a_tensor_that_only_another_rank_has_saved(common: list[str]) -> None:
    source = snapshot_with_shards([common, common, [*common, "teacher"]])
    SavedState(source, 0, 3).verify(dict)
    with pytest.raises(StateError, match="teacher cannot be resharded"):
        SavedState(source, 0, 1).verify(dict)


def test_resize_compares_no_tables_when_all_ranks_have_saved_the_same_paths() -> None:
    source = snapshot_with_shards([["model", "teacher"], ["teacher", "model"]])
    saved = SavedState(source, 0, 1)
    source.reads.clear()
    saved.verify(dict)
    assert source.reads == []


class Average:
    """An EMA that uses its own tensor while it loads."""

    def __init__(self) -> None:
        self.mean = torch.rand(16, 16)

    def state_dict(self) -> dict[str, torch.Tensor]:
        return {"mean": self.mean}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        self.mean.zero_().add_(state["mean"])


def trained() -> dict[str, Any]:
    model = nn.Linear(16, 16, bias=False)
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.rand(16)).sum().backward()
    optimizer.step()
    return {"model": model, "optimizer": optimizer, "average": Average()}


def tensors_of(values: dict[str, Any]) -> dict[str, torch.Tensor]:
    weight = values["model"].weight
    return {
        "weight": weight,
        "grad": weight.grad,
        "mean": values["average"].mean,
        **values["optimizer"].state[weight],
    }


@pytest.mark.parametrize("unchecked", [[], ["model"]])
@pytest.mark.parametrize("changed", [None, "weight", "grad", "mean", "exp_avg"])
def test_repeated_restore_reads_only_changed_tensors(
    changed: str | None, unchecked: list[str]
) -> None:
    original, values = trained(), trained()
    source = snapshot_of(**original)
    restorer = Restorer(Items(values), SavedState(source, 0, 1), unchecked)
    restorer.restore(values)
    if changed:
        tensors_of(values)[changed].data.neg_()
    source.reads.clear()
    restorer.restore(values, is_true_on_all=bool)
    assert sum(size for _, size in source.reads) == (
        tensors_of(values)[changed].nbytes if changed else 0
    )
    torch.testing.assert_close(tensors_of(values), tensors_of(original), rtol=0, atol=0)


@pytest.mark.parametrize("changes_weights", [False, True])
def test_ranks_load_equally_often_when_hook_changes_weights_on_one(changes_weights: bool) -> None:
    def hook(*_: object) -> None:
        calls.append("load")
        if changes_weights:
            model.weight.data.zero_()

    def is_true_on_all(condition: bool) -> bool:
        calls.append(condition)
        return False

    calls: list[object] = []
    original, model = nn.Linear(4, 4), nn.Linear(4, 4)
    model.register_load_state_dict_pre_hook(hook)
    restorer = Restorer(
        Items({"model": model}),
        SavedState(snapshot_of(model=original), 0, 1),
    )
    for agree in (None, is_true_on_all):
        restorer.restore(["model"], is_true_on_all=agree)
        assert torch.equal(model.weight, original.weight)
    assert calls == ["load", "load", not changes_weights, "load"]


def test_unchecked_module_may_keep_its_own_weights() -> None:
    model = nn.Linear(4, 4)
    initial = model.weight.clone()
    model.register_load_state_dict_pre_hook(
        lambda module, state, *_: state.update(weight=module.weight)
    )
    saved = SavedState(snapshot_of(model=nn.Linear(4, 4)), 0, 1)
    Restorer(Items({"model": model}), saved, unchecked=["model"]).restore(
        ["model"], is_true_on_all=bool
    )
    assert torch.equal(model.weight, initial)


def test_weights_are_restored_when_load_hook_overwrites_them() -> None:
    """The hook of the first layer initializes the second one, which torch then loads."""

    def copy_to_second(first: nn.Module, _keys: object) -> None:
        model[1].weight.data.copy_(first.weight)

    original, model = (nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)) for _ in range(2))
    model[0].register_load_state_dict_post_hook(copy_to_second)
    Restorer(Items({"model": model}), SavedState(snapshot_of(model=original), 0, 1)).restore(
        ["model"], is_true_on_all=bool
    )
    torch.testing.assert_close(model.state_dict(), original.state_dict(), rtol=0, atol=0)


def test_buffer_is_restored_when_it_has_separated_from_non_persistent_one() -> None:
    original, model = nn.Linear(2, 2), nn.Linear(2, 2)
    for module in (original, model):
        module.register_buffer("initial", torch.zeros(2), persistent=False)
        module.register_buffer("average", module.initial)
    original.average = original.average + 1
    Restorer(Items({"model": model}), SavedState(snapshot_of(model=original), 0, 1)).restore(
        ["model"], is_true_on_all=bool
    )
    assert (model.initial.tolist(), model.average.tolist()) == ([0, 0], [1, 1])


def test_damage_after_the_verification_uses_the_replica_or_fails() -> None:
    original, model = (nn.Linear(16, 16, bias=False) for _ in range(2))
    source = snapshot_of(model=original)
    saved = SavedState(source, 0, 1)
    saved.verify(dict)
    restorer = Restorer(Items({"model": model}), saved)
    source.data[0][0, 300] ^= 1
    restorer.restore(["model"], is_true_on_all=bool)
    assert torch.equal(model.weight, original.weight)
    source.data[0][1, 300] ^= 1
    model.weight.data.zero_()
    with pytest.raises(CheckpointError):
        restorer.restore(["model"], ignore_errors=True)
    with pytest.raises(CheckpointError):
        saved.verify(dict)


@pytest.mark.parametrize("piece", [999, 16384, 40001])
def test_device_checksum_does_not_depend_on_the_pieces(piece: int) -> None:
    data = torch.randint(256, (100_003,), dtype=torch.uint8)
    checksum = RunningChecksum(device_checksum=True)
    for one in data.split(piece):
        checksum.update(one.numpy())
    assert [checksum.value()] == device_checksums([data])


def test_threads_compute_the_same_checksums(monkeypatch: pytest.MonkeyPatch) -> None:
    large = torch.rand(1024, 512)
    tensors = [large, torch.rand(3), large.T, torch.empty(0), large + 1]
    expected = checksums(tensors)
    monkeypatch.setattr("reknit.worker.device.checksums._POOL_BYTES", 0)
    assert checksums(tensors) == expected


@pytest.mark.parametrize("is_grid_right", [True, False])
def test_resize_reads_the_tables_of_overlapping_shards(is_grid_right: bool) -> None:
    """With a placement that the grid does not describe, the search only takes longer."""
    grid = ShardGrid(((0, 64),), tuple(sorted(range(64), reverse=not is_grid_right)))
    parts = []
    for rank in range(64):
        sharding = {"global_shape": (256,), "global_offset": (4 * rank,), "sharded_like": "w"}
        shard = StoredTensor("w", "uint8", (4,), "cpu", 4, segment=rank, **sharding)
        description = Description(tensors=(shard,), items={}, grids={"w": grid})
        part, metadata = append_metadata(
            Part(step=1, rank=rank, world_size=64), [Slice(rank, 0, 4, 0)], description
        )
        parts.append((part, bytes(4) + metadata))
    source = Buffers(parts)
    needed = SavedState(source, 30, 56).needed_tensors(lambda _: Block((150,), (5,)))
    assert [shard.segment for shard in needed] == [37, 38]
    if is_grid_right:
        assert [rank for rank, _ in source.reads] == [30, 37, 38]


@pytest.mark.parametrize("form", ["detach", "t", "conj", "cdouble"])
def test_read_has_the_effect_of_copy(form: str) -> None:
    """Only the first form can receive the saved bytes directly."""
    original = torch.rand(16, 16, dtype=torch.cfloat)
    target = getattr(torch.zeros_like(original), form)()
    stale = (target * torch.ones(1, requires_grad=True)).real.sum()
    saved = SavedState(snapshot_of(value=original), 0, 1)
    saved.read_all([(saved.description.tensors[0], target)])
    assert torch.equal(target.cfloat(), original)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        stale.backward()
