"""The values that a module collects survive a restart, or are named. A cache is never named."""

from __future__ import annotations

import collections
import copy
import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest
import torch
from torch import nn

from reknit.worker.state.items import collected
from reknit.worker.state.items.capture import capture
from reknit.worker.state.items.collected import CollectedValues
from reknit.worker.state.items.items import Items

Step = Callable[[Any, torch.Tensor], object]
LARGE = 2**21  # This many floats exceed the limit for caches.


@dataclasses.dataclass
class Output:
    value: torch.Tensor


class Record(NamedTuple):
    value: torch.Tensor


class Process:
    """Calls `step(layer, x)` for a submodule whose attribute `store` starts as `initial`."""

    def __init__(self, initial: Any, step: Step, **options: Any) -> None:
        self.layer: Any = nn.Linear(1, 1)
        self.layer.store = copy.deepcopy(initial)
        self.layer.count = 0
        self.losses: list[str] = []
        self._step = step
        model = nn.Sequential(self.layer)
        self.item = CollectedValues(lambda: {"model": model}, self.losses.append, **options)

    def train(self, first: int, last: int) -> Process:
        for number in range(first, last + 1):
            self.item.step_starts()
            self._step(self.layer, torch.full((number,), float(number)))
        return self

    def resume(self, earlier: Process) -> Process:
        self.item.load_state_dict(copy.deepcopy(earlier.item.state_dict()))
        return self

    def saved_bytes(self) -> int:
        return sum(tensor.nbytes for tensor in capture(Items({}), {"item": self.item}).tensors)


def concatenate(layer: Any, x: torch.Tensor) -> None:
    layer.store = x if layer.store is None else torch.cat([layer.store, x])


def append(layer: Any, x: torch.Tensor) -> None:
    layer.store.append(x)


def append_and_count(layer: Any, x: torch.Tensor) -> None:
    layer.store.append(x)
    layer.count += len(x)


def consume_every_third(layer: Any, x: torch.Tensor) -> None:
    layer.store.append(x)
    if len(layer.store) == 3:
        layer.count += int(torch.cat(layer.store).sum())
        layer.store = []


COLLECTIONS: dict[str, tuple[Any, Step]] = {
    "list": ([], append),
    "consumed list": ([], lambda layer, x: append(layer, x) if len(x) % 3 else layer.store.clear()),
    "rarely extended list": ([], lambda layer, x: len(x) % 4 == 1 and layer.store.append(x)),
    "bounded deque": (collections.deque(maxlen=2), append),
    "dict": ({}, lambda layer, x: layer.store.update({len(x): x})),
    "list of dicts": ([], lambda layer, x: layer.store.append({"x": (x, "name")})),
    "list of floats": ([], lambda layer, x: layer.store.append(x.sum().item())),
}
UNSAVED_COLLECTIONS: dict[str, tuple[Any, Step]] = {
    "list with a counter": ([], append_and_count),
    "dict of lists": ({0: [], 1: []}, lambda layer, x: layer.store[len(x) % 2].append(x)),
    "concatenation": (None, concatenate),
    "concatenation from empty": (torch.empty(0), concatenate),
}


@pytest.mark.parametrize("saved_step", [1, 2, 3, 4])
@pytest.mark.parametrize("kind", COLLECTIONS)
def test_collection_survives_two_restarts(kind: str, saved_step: int) -> None:
    expected = Process(*COLLECTIONS[kind]).train(1, 8).layer
    first = Process(*COLLECTIONS[kind]).train(1, saved_step)
    second = Process(*COLLECTIONS[kind]).resume(first).train(saved_step + 1, 5)
    third = Process(*COLLECTIONS[kind]).resume(second).train(6, 8)

    assert (repr(third.layer.store), third.layer.count) == (repr(expected.store), expected.count)
    assert second.losses == third.losses == []


@pytest.mark.parametrize("saved_step", [1, 2, 3, 4])
@pytest.mark.parametrize("kind", UNSAVED_COLLECTIONS)
def test_other_collection_is_named_despite_two_restarts(kind: str, saved_step: int) -> None:
    first = Process(*UNSAVED_COLLECTIONS[kind]).train(1, saved_step)
    second = Process(*UNSAVED_COLLECTIONS[kind]).resume(first).train(saved_step + 1, 5)
    third = Process(*UNSAVED_COLLECTIONS[kind]).resume(second).train(6, 8)
    assert "model.0.store were not restored" in second.losses[0]
    assert "model.0.store were not restored" in third.losses[0]


@pytest.mark.parametrize(("saved_step", "losses"), [(2, 0), (3, 1), (4, 1)])
def test_consumed_list_is_named_once_its_total_has_changed(saved_step: int, losses: int) -> None:
    first = Process([], consume_every_third).train(1, saved_step)
    second = Process([], consume_every_third).resume(first).train(saved_step + 1, 8)
    assert len(second.losses) == losses


def test_restore_keeps_the_container_to_which_a_hook_refers() -> None:
    process = Process([], append)
    store = process.layer.store
    process.resume(Process([], append).train(1, 3))
    assert process.layer.store is store
    assert len(store) == 3


def append_with_flag(layer: Any, x: torch.Tensor) -> None:
    layer.is_set_up = True
    layer.store.append(x)


@pytest.mark.parametrize("saved_step", [1, 3])
@pytest.mark.parametrize(
    "step",
    [
        lambda layer, x: layer.store.append(Output(x)),
        lambda layer, x: layer.store.append(layer.weight.detach()),
        lambda layer, x: layer.store.extend([x] * 11),
        append_with_flag,
    ],
)
def test_collection_that_cannot_be_saved_is_named(
    monkeypatch: pytest.MonkeyPatch, step: Step, saved_step: int
) -> None:
    monkeypatch.setattr(collected, "_MIN_TENSOR_BYTES", 2**26)
    process = Process([], step).resume(Process([], step).train(1, saved_step))
    assert process.layer.store == []
    [loss] = process.train(saved_step + 1, 6).losses
    assert "model.0.store were not restored" in loss


def test_collection_that_the_script_restores_is_not_named() -> None:
    first = Process([], append_with_flag).train(1, 3)
    second = Process([], append_with_flag).resume(first)
    second.layer.store, second.layer.is_set_up = list(first.layer.store), True
    assert second.train(4, 6).losses == []


@pytest.mark.parametrize(("saved_step", "losses"), [(2, 1), (3, 0)])
def test_resize_names_a_collection_unless_it_is_empty(saved_step: int, losses: int) -> None:
    first = Process(*COLLECTIONS["consumed list"]).train(1, saved_step)
    second = Process(*COLLECTIONS["consumed list"], is_resized=True).resume(first)
    second.item.check()
    assert (second.layer.store, len(second.losses)) == ([], losses)


def fill_once(layer: Any, _: torch.Tensor) -> None:
    if layer.store is None:
        layer.store = torch.zeros(LARGE)


@pytest.mark.parametrize("is_resized", [False, True])
@pytest.mark.parametrize(
    ("initial", "step"),
    [
        (None, fill_once),
        (None, lambda layer, _: setattr(layer, "store", torch.zeros(LARGE))),
        (None, lambda layer, x: setattr(layer, "store", torch.zeros(len(x) % 4))),
        (None, lambda layer, x: setattr(layer, "store", {"x": torch.zeros(len(x) % 4)})),
        (None, lambda layer, x: len(x) % 3 or setattr(layer, "store", (x, x))),
        (None, lambda layer, x: setattr(layer, "store", [Output(x)])),
        (None, lambda layer, x: setattr(layer, "store", Record(x))),
        ({}, lambda layer, _: layer.store.update(activation=torch.zeros(LARGE))),
        ([], lambda layer, _: layer.store.append(layer.register_forward_hook(print))),
        ([torch.zeros(4)] * 300, lambda *_: None),
    ],
)
def test_cache_or_overwritten_attribute_is_neither_saved_nor_named(
    initial: Any, step: Step, is_resized: bool
) -> None:
    first = Process(initial, step).train(1, 4)
    assert first.saved_bytes() == 0
    assert Process(initial, step, is_resized=is_resized).resume(first).train(5, 8).losses == []


def test_cache_by_length_is_not_named() -> None:
    def add_mask(layer: Any, x: torch.Tensor) -> None:
        layer.store.setdefault(len(x), torch.ones(len(x)))

    assert Process({}, add_mask).resume(Process({}, add_mask).train(1, 6)).train(7, 8).losses == []


def test_growing_cache_is_not_named() -> None:
    def extend(layer: Any, x: torch.Tensor) -> None:
        if layer.store is None or min(len(x), 3) > layer.length:
            layer.store, layer.length = x, len(x)

    second = Process(None, extend).resume(Process(None, extend).train(1, 4)).train(5, 6)
    assert second.losses == []
