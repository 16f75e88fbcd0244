"""Saving has no effect on the user's objects, and a restore is complete or fails."""

from __future__ import annotations

import gc
import random
import subprocess
import sys
import weakref
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint import state_dict as dcp
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torchdata.stateful_dataloader import StatefulDataLoader

import reknit
from reknit._utils.errors import StateError, UsageError
from reknit.checkpoint.codec import tensor_indices
from reknit.worker.restart.checks import step_digests
from reknit.worker.restart.checks.restore_check import check_restored
from reknit.worker.restart.snapshots.sharing import agree_on_part
from reknit.worker.ring.tracked import Contents
from reknit.worker.state.group import Group
from reknit.worker.state.items.capture import capture
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.modules import rebuild, set_order
from reknit.worker.state.items.restore import Restorer, _Reader
from reknit.worker.state.snapshots.parts import Part
from reknit.worker.state.snapshots.saved import SavedState
from support.torchrun_scripts.quantized_momentum import Quantized, QuantizedMomentum


class InMemory:
    """The snapshot of a single rank, in a buffer."""

    max_copies = 1

    def __init__(self, values: dict[str, Any] | Items) -> None:
        items = values if isinstance(values, Items) else Items(values)
        header = Part(step=1, rank=0, world_size=1)
        contents = agree_on_part(capture(items, items.values), b"", header, Group())
        self.data = np.zeros(contents.part.size, np.uint8)
        self.parts = [contents.write(self.data, set()).part]

    def read_into(self, rank: int, offset: int, target: np.ndarray, copy: int) -> None:
        target[:] = self.data[offset : offset + len(target)]


def transfer(
    source: dict[str, Any] | Items, target: dict[str, Any], *, world_size: int = 1
) -> None:
    saved, items = SavedState(InMemory(source), 0, world_size), Items(target)
    names = saved.description.items.keys()
    Restorer(items, saved).restore(names, is_true_on_all=bool)
    check_restored(items, saved, names, Group())


class Flattened:
    """Saves an optimizer as torchtitan does."""

    options = dcp.StateDictOptions(flatten_optimizer_state_dict=True)

    def __init__(self, model: nn.Module, kind: type = torch.optim.AdamW) -> None:
        self.model, self.inner = model, kind(model.parameters(), 0.1)

    def state_dict(self) -> dict:
        return dcp.get_optimizer_state_dict(self.model, self.inner, options=self.options)

    def load_state_dict(self, state: dict) -> None:
        dcp.set_optimizer_state_dict(self.model, self.inner, state, options=self.options)


class Holder:
    """An object that passes the state that it loads through a function."""

    def __init__(self, state: dict | None = None, change: Any = dict) -> None:
        self.state, self.change = state, change

    def state_dict(self) -> dict | None:
        return self.state

    def load_state_dict(self, state: dict) -> None:
        self.state = self.change(state)


def flattened_items(order: int) -> dict[str, Any]:
    model = nn.Linear(3, 2)
    return dict([("model", model), ("optimizers", Flattened(model))][::order])


@pytest.mark.parametrize("has_stepped", [True, False])
@pytest.mark.parametrize("order", [1, -1])
def test_flattened_optimizer_is_restored_together_with_gradients(
    order: int, has_stepped: bool
) -> None:
    source, target = flattened_items(order), flattened_items(-order)
    source["model"](torch.ones(3)).sum().backward()
    if has_stepped:
        source["optimizers"].inner.step()
    target["model"](torch.zeros(3)).sum().backward()  # A warmup pass leaves gradients behind.
    transfer(source, target)
    for items in (source, target):
        items["optimizers"].inner.step()
    torch.testing.assert_close(
        target["model"].state_dict(), source["model"].state_dict(), rtol=0, atol=0
    )


@pytest.mark.usefixtures("single_rank_group")
def test_flattened_optimizer_is_saved_before_a_sharded_model_that_was_just_evaluated() -> None:
    model = nn.Linear(2, 2)
    fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (1,)))
    optimizer = Flattened(model)
    model(torch.ones(1, 2)).sum().backward()
    optimizer.inner.step()
    with torch.no_grad():
        model(torch.ones(1, 2))
    values = {"optimizer": optimizer, "model": model}
    assert any(
        "exp_avg" in stored.path for stored in capture(Items(values), values).description.tensors
    )


def test_tensors_in_containers_are_restored_in_any_order_of_the_keywords() -> None:
    first, second = torch.zeros(1), torch.zeros(1)
    transfer(
        {"a": [torch.tensor([1.0])], "b": [torch.tensor([2.0])]}, {"b": [second], "a": [first]}
    )
    assert (first.item(), second.item()) == (1.0, 2.0)


@pytest.mark.usefixtures("single_rank_group")
def test_gradients_remain_bucket_views_through_a_rebuild_and_a_restore() -> None:
    def assert_in_one_bucket(model: nn.Module) -> None:
        assert [parameter.grad.tolist() for parameter in model.parameters()] == [
            [[2.0, 3.0]],
            [1.0],
        ]
        assert len({parameter.grad.untyped_storage() for parameter in model.parameters()}) == 1

    source, target = (
        nn.parallel.DistributedDataParallel(nn.Linear(2, 1), gradient_as_bucket_view=True)
        for _ in range(2)
    )
    source(torch.tensor([2.0, 3.0])).backward()
    for _ in range(2):  # DDP rebuilds its buckets only the first time.
        rebuild(source)
        assert_in_one_bucket(source)
    assert set_order(target, "1 0")
    transfer({"model": source}, {"model": target})
    assert_in_one_bucket(target)


@pytest.mark.usefixtures("single_rank_group")
def test_gradients_survive_a_failed_bucket_rebuild(monkeypatch: pytest.MonkeyPatch) -> None:
    model = nn.parallel.DistributedDataParallel(nn.Linear(2, 1), gradient_as_bucket_view=True)
    model(torch.tensor([2.0, 3.0])).backward()
    monkeypatch.delattr("reknit._compat.torch_internals.rebuild_buckets")
    with pytest.raises(AttributeError):
        rebuild(model)
    assert model.module.weight.grad.tolist() == [[2.0, 3.0]]


def test_zero_grad_frees_saved_and_restored_gradients_without_garbage_collection() -> None:
    source, target = flattened_items(1), flattened_items(1)
    source["model"](torch.ones(3)).sum().backward()
    source["optimizers"].inner.step()
    gc.disable()
    try:
        transfer(source, target)
        for items in (source, target):
            storage = weakref.ref(items["model"].weight.grad.untyped_storage())
            items["model"].zero_grad()
            assert storage() is None
    finally:
        gc.enable()


def test_state_does_not_keep_replaced_tensors_alive() -> None:
    state = reknit.State(average=torch.zeros(2), queue=[torch.zeros(2)], teacher=nn.Linear(1, 1))
    references = [weakref.ref(one) for one in (state.average, state.queue.pop(), state.teacher)]
    state.average = state.average + 1
    state.teacher = nn.Linear(1, 1)
    assert [reference() for reference in references] == [None] * 3


@pytest.mark.filterwarnings("ignore:FSDP is switching", "ignore::FutureWarning")
@pytest.mark.usefixtures("single_rank_group")
def test_fsdp1_is_rejected_wherever_it_is_declared() -> None:
    outer = nn.Sequential(nn.Linear(2, 2))
    declared_earlier = reknit.State(model=outer)
    outer[0] = wrapped = FullyShardedDataParallel(outer[0], device_id=torch.device("cpu"))
    for item in (wrapped, outer, wrapped.module, torch.optim.SGD(wrapped.parameters())):
        with pytest.raises(UsageError, match="FSDP1"):
            reknit.State(item=item)
    with pytest.raises(UsageError, match="FSDP1"):
        reknit.State().model = wrapped
    with pytest.raises(UsageError, match="FSDP1"):
        iter(declared_earlier.loop(range(1)))


@pytest.fixture
def as_on_accelerator(single_rank_group: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Provide a process group, and restore CPU tensors in the same way as those of an
    accelerator.
    """
    monkeypatch.setattr(
        _Reader, "on_accelerator", lambda _, encoded: set(tensor_indices([encoded]))
    )


@pytest.fixture
def full_device(as_on_accelerator: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail the first attempt to deserialize an object."""

    def fail_once(*_: object) -> None:
        monkeypatch.setattr(_Reader, "decode", original)
        raise torch.OutOfMemoryError

    original = _Reader.decode
    monkeypatch.setattr(_Reader, "decode", fail_once)


@pytest.mark.usefixtures("as_on_accelerator")
@pytest.mark.parametrize("is_declared", [True, False])
def test_sharded_average_does_not_overwrite_the_model_that_it_started_from(
    is_declared: bool,
) -> None:
    source, target, reference = (fully_shard(nn.BatchNorm1d(2)) for _ in range(3))
    origin = target if is_declared else reference
    average = Holder(dict(source.state_dict()))
    items = Items({"model": source, "ema": average})
    items.start_loop(0)
    average.state = {key: value + 5 for key, value in average.state.items()}
    transfer(items, {"model": target, "ema": Holder(dict(origin.state_dict()))})
    assert origin.weight.to_local().tolist() == origin.running_var.tolist() == [1, 1]


@pytest.mark.usefixtures("as_on_accelerator")
def test_sharded_weights_and_moments_in_wrappers_need_no_second_copy() -> None:
    def build() -> dict[str, Any]:
        model = fully_shard(nn.Linear(2, 2))
        optimizer = Flattened(model)
        optimizer.state_dict()  # This creates the moments.
        nested = {"model": model.state_dict(), "optimizer": optimizer.inner.state_dict()}
        return {"model": model, "flat": optimizer, "nested": Holder(nested)}

    def storages() -> list[torch.UntypedStorage]:
        nested = target["nested"].state
        flat = target["flat"].state_dict()
        tensors = (
            nested["model"]["bias"],
            nested["optimizer"]["state"][0]["exp_avg"],
            flat["state.bias.exp_avg"],
        )
        return [tensor.to_local().untyped_storage() for tensor in tensors]

    target = build()
    before = storages()
    transfer(build(), target)
    assert storages() == before


@pytest.mark.usefixtures("full_device")
def test_object_on_a_full_device_overwrites_no_declared_tensor() -> None:
    model = nn.BatchNorm1d(2)
    tensors = {**model.state_dict(), "plain": torch.ones(2), "own": torch.ones(2)}
    average = Holder({key: value + 5 for key, value in tensors.items()})
    source = {"model": nn.BatchNorm1d(2), "plain": torch.ones(2), "ema": average}
    transfer(source, {"model": model, "plain": tensors["plain"], "ema": Holder(tensors)})
    assert [key for key, value in tensors.items() if value.max() > 1] == ["own"]


@pytest.mark.usefixtures("full_device")
@pytest.mark.parametrize("error", [RuntimeError, ValueError, ZeroDivisionError])
def test_object_may_raise_any_error_before_its_first_update(error: type[Exception]) -> None:
    class Lazy(Holder):
        def state_dict(self) -> dict:
            if self.state is None:
                raise error
            return self.state

    transfer({"ema": Lazy({"mean": torch.ones(2)})}, {"ema": Lazy()})


MOVED_MODEL = """
import fake_device
from test_capture_and_restore import InMemory, Items, Restorer, SavedState, nn, torch

def build(device):
    models = {"moved": nn.Linear(2, 2, device=device), "offloaded": nn.Linear(2, 2, device="fake")}
    return {**models, "optimizer": torch.optim.SGD([model.weight for model in models.values()])}

source, target = build("cpu"), build("fake")
for name in ("moved", "offloaded"):
    source["optimizer"].state[source[name].weight]["momentum_buffer"] = torch.ones(2, 2)
restorer = Restorer(Items(target), SavedState(InMemory(source), 0, 1))
restorer.restore(source.keys(), is_true_on_all=bool)
states = target["optimizer"].state.values()
assert [state["momentum_buffer"].device.type for state in states] == ["fake", "cpu"]
"""


@pytest.mark.slow
def test_moments_follow_only_the_model_that_has_moved_to_an_accelerator(
    monkeypatch: pytest.MonkeyPatch, pytestconfig: pytest.Config
) -> None:
    """The fake device needs a separate process."""
    directory = Path(__file__).parent
    for path in "bench/workloads", "tests":
        monkeypatch.setenv("PYTHONPATH", str(pytestconfig.rootpath / path), prepend=":")
    subprocess.run([sys.executable, "-c", MOVED_MODEL], cwd=directory, check=True)


STATE = {"moment": torch.tensor([1.001, 2.0]), "count": 3}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda state: {"count": 3}, "item.moment is missing"),
        (
            lambda state: state | {"moment": torch.zeros(2)},
            "item.moment does not have the saved values",
        ),
        (
            lambda state: state | {"moment": torch.zeros(2).bfloat16()},
            "item.moment does not have the saved values",
        ),
        (
            lambda state: state | {"moment": state["moment"][None]},
            r"item.moment has the shape \[1, 2\]",
        ),
        (lambda state: state["other"], "failed to restore item: KeyError"),
    ],
)
def test_restore_fails_when_a_tensor_is_not_loaded(change: Any, message: str) -> None:
    with pytest.raises(StateError, match=message):
        transfer({"item": Holder(STATE)}, {"item": Holder(change=change)})


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (dict, ""),
        (
            lambda state: state | {"moment": state["moment"].bfloat16()},
            "was cast from float32 to bfloat16",
        ),
        (lambda state: state | {"count": 4}, "item.count has a different value"),
        (lambda state: state | {"extra": torch.ones(1)}, "item.extra was not in the saved state"),
    ],
)
def test_other_differences_are_warnings(
    change: Any, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    transfer({"item": Holder(STATE)}, {"item": Holder(change=change)})
    printed = capsys.readouterr().err
    assert message in printed
    assert bool(printed) == bool(message)


def test_only_keys_and_shapes_are_compared_after_a_resize() -> None:
    transfer(
        {"item": Holder(STATE)},
        {"item": Holder(change=lambda _: STATE | {"moment": torch.ones(2)})},
        world_size=2,
    )
    with pytest.raises(StateError, match="missing"):
        transfer({"item": Holder(STATE)}, {"item": Holder(change=lambda _: {})}, world_size=2)


def test_declared_tensors_include_the_deepest_contained_tensor() -> None:
    items = Items({"nested": [[[[[[[[torch.zeros(1)]]]]]]]]})
    (contained,) = items.contained_tensors(["nested"]).values()
    assert any(tensor is contained for tensor in items.tensors())


def test_storage_remains_resizable_after_saving_and_hashing() -> None:
    model = nn.Linear(3, 2)
    items = Items({"model": model})
    capture(items, items.values)
    step_digests.of_step(items, 0)
    assert model.weight.untyped_storage().resizable()


def test_random_numbers_that_state_dict_draws_are_returned() -> None:
    class Drawing(Holder):
        def state_dict(self) -> dict:
            return {"drawn": [torch.rand(()), random.random(), np.random.rand()]}

    items = Items({"item": Drawing()})
    before = step_digests.of_step(items, 0)
    capture(items, items.values)
    assert step_digests.of_step(items, 0) == before


@pytest.mark.parametrize("consumed", [0, 3])
def test_saving_and_restoring_do_not_start_a_stateful_loader(consumed: int) -> None:
    def loader() -> StatefulDataLoader:
        return StatefulDataLoader(
            range(8), shuffle=True, generator=torch.Generator().manual_seed(0)
        )

    source, second, third = loader(), loader(), loader()
    iterator = iter(source) if consumed else None
    for _ in range(consumed):
        next(iterator)
    transfer({"loader": source}, {"loader": second})
    # The second loader has a state, but has not started yet.
    transfer({"loader": second}, {"loader": third})
    assert second._iterator is None
    assert third._iterator is None
    assert list(third) == list(loader())[consumed:]


def test_state_dict_that_would_step_an_unused_optimizer_is_rejected() -> None:
    stateless = {"optimizers": Flattened(nn.Linear(3, 2), torch.optim.SGD)}
    capture(Items(stateless), stateless)
    unused = {"optimizers": Flattened(nn.Linear(3, 2))}
    with pytest.raises(StateError, match=r"optimizers.state_dict\(\) called step\(\)"):
        capture(Items(unused), unused)


def test_object_can_be_created_between_loops_but_not_inside_one() -> None:
    state = reknit.State(ema=None, best=None)
    for _ in state.loop(range(1)):
        state.best = torch.ones(1)
        with pytest.raises(UsageError, match=r"state\.ema is first assigned") as raised:
            state.ema = nn.Linear(1, 1)
        assert "State(ema=Linear(...))" in raised.value.hint
    state.ema = nn.Linear(1, 1)
    for _ in state.loop(range(1)):
        state.ema = nn.Linear(1, 1)


@pytest.mark.parametrize("names", ["model", ["other"]])
def test_skip_restore_check_must_list_declared_items(names: Any) -> None:
    with pytest.raises(UsageError, match="skip_restore_check"):
        reknit.State(model=nn.Linear(1, 1), skip_restore_check=names)


def with_buffers() -> nn.Module:
    module = nn.Module()
    module.register_buffer("grown", torch.zeros(1))
    module.register_buffer("lazy", None)
    module.register_buffer("scale", torch.ones(2), persistent=False)
    module.register_buffer("sparse", torch.eye(2).to_sparse(), persistent=False)
    return module


@pytest.mark.parametrize("world_size", [1, 2])
def test_buffers_that_load_state_dict_cannot_restore(world_size: int) -> None:
    source, target = with_buffers(), with_buffers()
    source.grown, source.lazy, source.scale = (
        torch.arange(3.0),
        torch.ones(4),
        torch.full((2,), 5.0),
    )
    source.register_buffer("late", torch.ones(()))
    scale = target.scale
    transfer({"model": source}, {"model": target}, world_size=world_size)
    torch.testing.assert_close(target.state_dict(), source.state_dict(), rtol=0, atol=0)
    assert target.scale is scale
    assert scale.tolist() == ([5.0, 5.0] if world_size == 1 else [1.0, 1.0])


def test_optimizer_state_that_is_not_a_dict_is_restored() -> None:
    def create() -> dict[str, Any]:
        model = nn.Linear(3, 2)
        return {"model": model, "optimizer": torch.optim.Optimizer(model.parameters(), {})}

    source, target = create(), create()
    momentum = torch.rand(2, 3)
    source["optimizer"].state[source["model"].weight] = momentum
    transfer(source, target)
    assert torch.equal(target["optimizer"].state[target["model"].weight], momentum)


@pytest.mark.usefixtures("single_rank_group")
def test_zero_redundancy_optimizer_keeps_dtype_and_memory_format_of_its_state() -> None:
    def create() -> dict[str, Any]:
        model = nn.Conv2d(2, 2, 2, dtype=torch.bfloat16)
        model.weight.data = model.weight.data.contiguous(memory_format=torch.channels_last)
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
        return {"model": model, "optimizer": optimizer}

    source, target = create(), create()
    momentum = torch.rand_like(source["model"].weight, dtype=torch.float32)
    source["optimizer"].optim.state[source["model"].weight]["momentum_buffer"] = momentum
    transfer(source, target)
    restored = target["optimizer"].optim.state[target["model"].weight]["momentum_buffer"]
    torch.testing.assert_close(restored, momentum, rtol=0, atol=0, check_stride=True)


def test_read_only_array_must_have_its_saved_values() -> None:
    array = np.broadcast_to(np.nan, 3)
    transfer({"array": array.copy()}, {"array": array})
    with pytest.raises(StateError, match="pass a writable array"):
        transfer({"array": np.ones(3)}, {"array": array})


def test_lazy_buffer_replaces_a_plain_attribute() -> None:
    source, target = nn.Module(), nn.Module()
    source.register_buffer("cache", torch.ones(1))
    target.cache = None
    transfer({"model": source}, {"model": target})
    assert target.get_buffer("cache") == 1


def test_optimizer_wrapper_without_groups_is_restored() -> None:
    class Wrapper(Holder, torch.optim.Optimizer):
        pass

    target = Wrapper({})
    transfer({"optimizer": Wrapper({"steps": 3})}, {"optimizer": target})
    assert target.state == {"steps": 3}


def stepped_quantized_optimizer(weight: nn.Parameter) -> QuantizedMomentum:
    optimizer = QuantizedMomentum([weight])
    weight.grad = torch.randn_like(weight)
    optimizer.step()
    return optimizer


@pytest.mark.parametrize("dims", [(0, 1), (1, 0)], ids=["contiguous", "transposed"])
def test_new_optimizer_receives_its_tensor_subclasses(dims: tuple[int, int]) -> None:
    weight = nn.Parameter(torch.ones(3, 4).permute(dims))
    old, new = stepped_quantized_optimizer(weight), QuantizedMomentum([weight])
    transfer({"optimizer": old}, {"optimizer": new})
    expected, actual = old.state[weight]["momentum"], new.state[weight]["momentum"]
    assert type(actual) is Quantized
    torch.testing.assert_close(vars(actual), vars(expected), rtol=0, atol=0)


def test_comparisons_see_the_inner_tensors_of_a_subclass() -> None:
    weight = nn.Parameter(torch.ones(3))
    old, new = stepped_quantized_optimizer(weight), QuantizedMomentum([weight])
    assert len(Contents({"optimizer": old}).tensors) == 2
    new.register_load_state_dict_post_hook(lambda _: new.state[weight]["momentum"].codes.zero_())
    with pytest.raises(StateError, match="codes does not have the saved values"):
        transfer({"optimizer": old}, {"optimizer": new})


def test_tensor_subclass_is_rejected_when_it_would_be_restored_in_place() -> None:
    values = {"average": Quantized(torch.ones(2), torch.ones(()), 1)}
    with pytest.raises(StateError, match="only plain tensors"):
        InMemory(values)
