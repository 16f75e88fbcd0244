"""What a training changes in attributes survives a restart. What belongs to a process does not."""

from __future__ import annotations

import collections
import copy
import dataclasses
import io
import random
import socket
import time
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from torch import nn

from reknit.worker.restart.loops.moments import ResumedAttributes
from reknit.worker.state.attributes.descriptions import pack, unpack
from reknit.worker.state.attributes.owners import Root


@dataclasses.dataclass
class Output:
    value: torch.Tensor


class Record(NamedTuple):
    value: torch.Tensor


class Plain:
    def __init__(self, **attributes):
        vars(self).update(attributes)


class Process:
    """Makes the calls of a Trainer's integration for one root."""

    def __init__(self, value, setup=lambda _: None, *, is_resized=False, **options):
        self.value = value
        self.losses = []
        roots = {"root": Root(value, **options)}
        self.item = ResumedAttributes(roots, (), self.losses.append, is_resized=is_resized)
        setup(value)
        self.item.begin("training")

    def train(self, step, first, last, section="training"):
        for number in range(first, last + 1):
            self.item.begin(section)
            step(self.value, torch.full((number,), float(number)))
            self.item.step_ended()
        return self

    def saved(self):
        return unpack(pack(self.item.state_dict()))

    def resume(self, earlier):
        self.item.load_state_dict(earlier.saved())
        self.item.complete_resume()
        return self


def layer_with(store) -> Any:
    layer = nn.Linear(1, 1)
    vars(layer).update(store=copy.deepcopy(store), count=0)
    return layer


def concatenate(layer, x):
    layer.store = x if layer.store is None else torch.cat([layer.store, x])


def append(layer, x):
    layer.store.append(x)


def consume_every_third(layer, x):
    layer.store.append(x)
    if len(layer.store) == 3:
        layer.count += int(torch.cat(layer.store).sum())
        layer.store = []


def count_in_helper(layer, x):
    layer.store.inner.total += x.sum().item()


UPDATES = {
    "list": ([], append),
    "consumed list": ([], consume_every_third),
    "rarely extended list": ([], lambda layer, x: len(x) % 4 == 1 and layer.store.append(x)),
    "bounded deque": (collections.deque(maxlen=2), append),
    "dict": ({}, lambda layer, x: layer.store.update({len(x): x})),
    "list of dicts": ([], lambda layer, x: layer.store.append({"x": (x, "name")})),
    "list of dataclasses": ([], lambda layer, x: layer.store.append(Output(x))),
    "list of named tuples": ([], lambda layer, x: layer.store.append(Record(x))),
    "long list": ([], lambda layer, x: layer.store.extend(x.tolist() * 100)),
    "dict of lists": ({0: [], 1: []}, lambda layer, x: layer.store[len(x) % 2].append(x)),
    "defaultdict": (
        collections.defaultdict(list),
        lambda layer, x: layer.store[len(x) % 3].append(x),
    ),
    "counter": (collections.Counter(), lambda layer, x: layer.store.update(seen=len(x))),
    "set": (set(), lambda layer, x: layer.store.add(len(x))),
    "concatenation": (None, concatenate),
    "tensor": (torch.zeros(3), lambda layer, x: layer.store.add_(x.sum())),
    "data of a tensor": (torch.zeros(3), lambda layer, x: layer.store.data.add_(x.sum())),
    "array": (np.zeros(3), lambda layer, x: np.add(layer.store, len(x), out=layer.store)),
    "flag": (False, lambda layer, x: len(x) == 2 and setattr(layer, "store", True)),
    "helper": (Plain(inner=Plain(total=0.0)), count_in_helper),
    "generator": (random.Random(0), lambda layer, _: setattr(layer, "count", layer.store.random())),
}


def contents(layer):
    store = layer.store
    if isinstance(store, Plain):
        store = store.inner.total
    return repr(store.getstate() if isinstance(store, random.Random) else store), layer.count


@pytest.mark.parametrize("saved_step", [1, 3, 4])
@pytest.mark.parametrize("kind", UPDATES)
def test_changed_attribute_survives_two_restarts(kind, saved_step):
    initial, step = UPDATES[kind]
    expected = layer_with(initial)
    for number in range(1, 9):
        step(expected, torch.full((number,), float(number)))

    first = Process(layer_with(initial)).train(step, 1, saved_step)
    second = Process(layer_with(initial)).resume(first).train(step, saved_step + 1, 5)
    third = Process(layer_with(initial)).resume(second).train(step, 6, 8)

    assert contents(third.value) == contents(expected)
    assert second.losses == third.losses == []


def test_unchanged_attributes_are_not_saved():
    process = Process(layer_with([torch.zeros(4)] * 300)).train(lambda *_: None, 1, 4)
    assert process.saved()["entries"] == {}


def test_restore_keeps_the_container_to_which_a_hook_refers():
    process = Process(layer_with([]))
    store = process.value.store
    process.resume(Process(layer_with([])).train(append, 1, 3))
    assert process.value.store is store
    assert len(store) == 3


def test_class_attribute_is_restored():
    def create():
        return type("Counting", (), {"sums": collections.Counter(), "calls": 0})()

    def step(value, x):
        value.sums.update(samples=len(x))
        type(value).calls += 1

    restored = type(Process(create()).resume(Process(create()).train(step, 1, 3)).value)
    assert (restored.sums, restored.calls) == ({"samples": 6}, 3)


def test_collection_of_a_librarys_objects_is_named():
    def step(layer, x):
        layer.store.append(torch.distributions.Normal(x, 1))

    [loss] = Process(layer_with([])).resume(Process(layer_with([])).train(step, 1, 3)).losses
    assert "root.store were not restored" in loss


@pytest.mark.parametrize("section", ["setup", "first report", "training"])
def test_flag_of_a_tracker_is_not_restored_without_its_connection(section):
    def connect(tracker, _):
        tracker.is_connected = True
        if section == "training":  # Otherwise, the connection may be a library's global.
            tracker.connection = socket.socket

    first = Process(Plain(is_connected=False)).train(connect, 1, 1, section)
    assert vars(Process(Plain(is_connected=False)).resume(first).value) == {"is_connected": False}


def test_open_file_is_kept_and_its_counter_is_restored():
    def write(logger, _):
        logger.file = logger.file or io.StringIO()
        logger.lines += 1

    first = Process(Plain(file=None, lines=0)).train(write, 1, 3)
    second = Process(Plain(file=None, lines=0)).resume(first)
    assert (vars(second.value), second.losses) == ({"file": None, "lines": 3}, [])


def test_start_time_belongs_to_the_process():
    def start(timer):
        timer.started = time.monotonic()

    first = Process(Plain(), start)
    second = Process(Plain(), start)
    started = second.value.started
    assert second.resume(first).value.started == started


@pytest.mark.parametrize("is_temporary", [False, True])
def test_flag_is_not_restored_without_its_hook(is_temporary):
    def step(layer, _):
        handle = layer.register_forward_hook(print)
        if is_temporary:
            handle.remove()
        layer.store = True

    first = Process(layer_with(False)).train(step, 1, 1)
    assert Process(layer_with(False)).resume(first).value.store is is_temporary


class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.cache, self.rows, self.rate = {}, [{"x": 1} for _ in range(100)], 0

    def __getitem__(self, index):
        raise AssertionError("the dataset was read")

    @property
    def first(self):
        return self[0]


def test_cache_of_a_dataset_is_not_saved():
    def load(rows, x):
        rows.cache[len(x)] = x
        rows.rows[0]["decoded"] = x

    process = Process(Rows(), is_data=True).train(load, 1, 3, "loading")
    process.train(lambda rows, _: setattr(rows, "rate", 0.5), 4, 4)
    assert list(process.saved()["entries"]["root"]) == ["rate"]


def test_position_of_a_replayed_sampler_is_not_saved():
    process = Process(Plain(position=0), is_data=True, is_replayed=True)
    process.train(lambda sampler, x: setattr(sampler, "position", len(x)), 1, 3, "loading")
    assert process.saved()["entries"] == {}


def test_resume_returns_to_each_moment():
    def run(process):
        seen = []
        for moment in ("epoch", "open", "fetch"):
            process.item.reach(moment)
            seen.append(copy.deepcopy(vars(process.value)))
            process.value.draws += 1
            process.value.rows.append(moment)
        return seen

    first = Process(Plain(draws=0, rows=[]), is_data=True)
    run(first)
    expected = run(first)
    second = Process(Plain(draws=0, rows=[]), is_data=True)
    second.item.load_state_dict(first.saved())
    assert run(second) == expected
    second.item.complete_resume()
    assert vars(second.value) == vars(first.value)


def test_resize_keeps_the_new_setup_and_names_collections():
    first = Process(layer_with([]), lambda layer: setattr(layer, "count", 4)).train(append, 1, 2)
    second = Process(layer_with([]), lambda layer: setattr(layer, "count", 2), is_resized=True)
    second.resume(first)
    assert (second.value.count, len(second.value.store)) == (2, 2)
    assert "root.store from one rank" in second.losses[0]


def test_collections_of_0_6_0_are_restored_or_named():
    process = Process(nn.Sequential(layer_with([])))
    paths = ["root.0.store", "root.0.bank"]
    grown = dict.fromkeys(paths, "")
    process.item.load_state_dict({"saved": {paths[0]: [1.5]}, "grown": grown, "collections": paths})
    process.item.complete_resume()

    assert Process(nn.Sequential(layer_with([]))).resume(process).value[0].store == [1.5]
    [loss] = process.losses
    assert "in root.0.bank were not restored" in loss


def test_replayed_sampler_sees_each_change_at_its_position():
    def iterate(process, changes):
        process.item.reach("open")
        shares = []
        for position in range(5):
            process.item.reach_item(position)
            shares.append(process.value.share)
            process.value.share = changes.get(position, process.value.share)
            process.item.step_ended()
        return shares

    process = Process(Plain(share=0), is_data=True, is_replayed=True)
    assert iterate(process, {0: 1, 2: 5}) == [0, 1, 1, 5, 5]
    for _restart in range(2):
        saved = process.saved()
        process = Process(Plain(share=0), is_data=True, is_replayed=True)
        process.item.load_state_dict(saved)
        assert iterate(process, {}) == [0, 1, 1, 5, 5]
        process.item.complete_resume()


def test_hooks_do_not_change_a_finished_training():
    first = Process(Plain(epochs=0)).train(lambda value, x: setattr(value, "epochs", len(x)), 1, 4)
    second = Process(Plain(epochs=0))
    second.item.load_state_dict(first.saved())
    second.item.restore_finished()
    second.value.epochs += 1
    second.item.undo_hooks()
    assert second.value.epochs == 4
