"""Tests for the detection of an unfinished gradient accumulation, with real optimizers."""

from __future__ import annotations

import copy
import itertools
import pickle
import weakref
from collections.abc import Callable

import pytest
import torch
import torch.distributed as dist
from torch import nn

from reknit.worker.state.items.items import Items, OptimizerSteps

ALL = [1, 2, 3, 4, 5, 6]


def create() -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = nn.Linear(2, 2)
    return model, torch.optim.Adam(model.parameters(), 0.1)


def loss(model: nn.Module) -> torch.Tensor:
    return model(torch.ones(2)).square().sum()


def boundaries(body: Callable[[int], object], *declared: object) -> list[int]:
    """Return the steps after which no accumulation is in progress."""
    items = Items({f"item{index}": item for index, item in enumerate(declared)})
    tracker = OptimizerSteps()
    found = []
    for step in ALL:
        tracker.start_iteration(items, step - 1)
        body(step)
        tracker.observe_weights(items, step)
        if not tracker.is_accumulating(items, step):
            found.append(step)
    return found


def accumulating(
    model, optimizer, *, clears_first=True, set_to_none=True, update=None
) -> Callable[[int], None]:
    def body(step: int) -> None:
        if clears_first and step % 3 == 1:
            optimizer.zero_grad(set_to_none=set_to_none)
        loss(model).backward()
        if step % 3 == 0:
            (update or optimizer.step)()
            if not clears_first:
                optimizer.zero_grad(set_to_none=set_to_none)

    return body


@pytest.mark.parametrize("clears_first", [False, True])
@pytest.mark.parametrize("set_to_none", [False, True])
def test_accumulation_ends_with_optimizer_step(clears_first: bool, set_to_none: bool) -> None:
    model, optimizer = create()
    body = accumulating(model, optimizer, clears_first=clears_first, set_to_none=set_to_none)
    assert boundaries(body, optimizer) == [3, 6]


@pytest.mark.parametrize("eager_updates", [0, 1])
def test_accumulation_ends_with_an_update_that_bypasses_step(eager_updates: int) -> None:
    """Like a CUDA graph, the update changes no version counter."""
    model, optimizer = create()
    updates = itertools.count()

    def update() -> None:
        if next(updates) < eager_updates:
            optimizer.step()
            return
        for weight in model.parameters():
            weight.data.sub_(weight.grad)

    body = accumulating(model, optimizer, update=update)
    assert boundaries(body, optimizer) == [3, 6]


def test_forward_pass_that_changes_a_weight_does_not_end_accumulation() -> None:
    model, optimizer = create()
    model.register_forward_pre_hook(lambda *_: model.bias.data.mul_(0.9).new_ones(2))
    assert boundaries(accumulating(model, optimizer), optimizer) == [3, 6]


def test_evaluation_neither_starts_nor_ends_accumulation() -> None:
    model, optimizer = create()
    train = accumulating(model, optimizer)
    assert boundaries(lambda step: train(step) if step in (1, 3) else loss(model), optimizer) == [
        3,
        4,
        5,
        6,
    ]


def test_idle_generator_of_gan_is_not_accumulating() -> None:
    generator, generator_optimizer = create()
    critic, critic_optimizer = create()

    def body(step: int) -> None:
        critic_optimizer.zero_grad()
        loss(critic).backward()
        critic_optimizer.step()
        if step % 3 == 1:
            generator_optimizer.zero_grad()
            loss(nn.Sequential(generator, critic)).backward()
            generator_optimizer.step()

    assert boundaries(body, generator_optimizer, critic_optimizer) == ALL


def test_unused_optimizer_of_same_parameters_is_not_accumulating() -> None:
    model, optimizer = create()
    assert boundaries(
        accumulating(model, optimizer), optimizer, torch.optim.SGD(model.parameters())
    ) == [3, 6]


def test_overflowed_gradients_of_scaler_are_not_at_boundary() -> None:
    model, optimizer = create()
    scaler = torch.amp.GradScaler("cpu")

    def body(step: int) -> None:
        optimizer.zero_grad()
        scaler.scale(loss(model) * (torch.inf if step == 3 else 1)).backward()
        scaler.step(optimizer)
        scaler.update()

    assert boundaries(body, optimizer) == [1, 2, 4, 5, 6]


def test_copy_of_optimizer_does_not_end_accumulation() -> None:
    model, optimizer = create()
    train = accumulating(model, optimizer)

    def body(step: int) -> None:
        train(step)
        copy.deepcopy(optimizer).step()
        assert b"reknit" not in pickle.dumps(optimizer)
        optimizer.load_state_dict(optimizer.state_dict())

    assert boundaries(body, optimizer) == [3, 6]


def test_tracker_keeps_neither_gradients_nor_optimizer_alive() -> None:
    model, optimizer = create()
    loss(model).backward()
    tracker = OptimizerSteps()
    tracker.observe(Items({"optimizer": optimizer}), 0)
    references = [weakref.ref(model.weight.grad.untyped_storage()), weakref.ref(optimizer)]
    optimizer.zero_grad()
    del optimizer
    assert [reference() for reference in references] == [None, None]


def test_optimizer_inside_declared_object_is_followed() -> None:
    model, optimizer = create()
    holder = nn.Module()
    holder.optimizers = {"main": optimizer}
    assert boundaries(accumulating(model, optimizer), holder) == [3, 6]


def test_wrapper_without_hooks_is_ignored() -> None:
    class Wrapper(torch.optim.Optimizer):
        def __init__(self, inner: torch.optim.Optimizer) -> None:
            self.param_groups = inner.param_groups
            self.defaults = inner.defaults

    model, optimizer = create()
    assert boundaries(accumulating(model, optimizer), Wrapper(optimizer)) == ALL


@pytest.mark.slow
@pytest.mark.usefixtures("single_rank_group")
def test_sharded_gradients_that_are_cleared_in_place_are_followed() -> None:
    fsdp = pytest.importorskip("torch.distributed.fsdp")
    model = fsdp.fully_shard(
        nn.Sequential(nn.Linear(2, 2), nn.Tanh()), mesh=dist.init_device_mesh("cpu", (1,))
    )
    optimizer = torch.optim.Adam(model.parameters())
    body = accumulating(model, optimizer, clears_first=False, set_to_none=False)
    assert boundaries(body, optimizer) == [3, 6]


@pytest.mark.slow
def test_compiled_optimizer_step_has_same_graphs_and_result() -> None:
    def train(*, is_declared: bool) -> tuple[list[int], list[float]]:
        sizes = []

        def backend(graph, _inputs):
            sizes.append(len(graph.graph.nodes))
            return graph

        torch.compiler.reset()
        model, optimizer = create()
        body = accumulating(model, optimizer, update=torch.compile(optimizer.step, backend=backend))
        assert boundaries(body, optimizer if is_declared else None) == (
            [3, 6] if is_declared else ALL
        )
        return sizes, model.weight.tolist()

    assert train(is_declared=True) == train(is_declared=False)


def test_optimizer_in_a_collection_is_followed() -> None:
    model, optimizer = create()
    assert boundaries(accumulating(model, optimizer), {"all": [optimizer]}) == [3, 6]
