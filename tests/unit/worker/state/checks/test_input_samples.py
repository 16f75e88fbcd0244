"""A sample of the data finds edits, ignores randomness, and leaves the script as it was."""

from __future__ import annotations

import multiprocessing
import os
import random
import signal
import socket

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

from reknit.job.run.inputs import changed_weights
from reknit.worker.state.checks.input_samples import find_training_data, sample_data, sketch_weights
from reknit.worker.state.items.items import Items

ROWS = torch.randn(100, 4, generator=torch.Generator().manual_seed(0))


class Rows(Dataset):
    def __init__(self, load) -> None:
        self.load = load

    def __len__(self) -> int:
        return len(ROWS)

    def __getitem__(self, index: int):
        return self.load(index)


def are_same(first, second) -> bool:
    samples = [sample_data(dataset, cpu_seconds=1e6) for dataset in (first, second)]
    assert all(sample.groups for sample in samples)
    return samples[0].matches(samples[1])


KINDS = {
    "tensors": TensorDataset,
    "dicts": lambda rows: [{"x": row, "label": 1} for row in rows],
    "arrays": lambda rows: rows.numpy(),
    "numbers": lambda rows: rows.tolist(),
    "tokens": lambda rows: (rows * 100).long().tolist(),
    "text": lambda rows: [str(row) for row in rows],
    "subset": lambda rows: Subset(TensorDataset(rows), range(len(rows))),
    "custom": lambda rows: Rows(lambda index: (rows[index] + torch.rand(4), random.random())),
}


@pytest.mark.parametrize("kind", KINDS)
def test_sample_finds_one_edited_row_and_another_order(kind: str) -> None:
    create = KINDS[kind]
    edited = ROWS.clone()
    edited[37, 2] += 0.5
    assert are_same(create(ROWS), create(ROWS.clone()))
    assert not are_same(create(ROWS), create(edited))
    assert not are_same(create(ROWS), create(ROWS.roll(1, 0)))


def test_sample_ignores_rounding_and_the_directory_of_a_path() -> None:
    assert are_same(TensorDataset(ROWS), TensorDataset(ROWS.nextafter(ROWS + 1)))
    assert are_same([f"/a/{i}.png" for i in range(9)], [f"/b/c/{i}.png" for i in range(9)])
    assert are_same([float("nan"), -float("inf"), 1e308], [float("nan"), -float("inf"), 1e308])


def test_unseeded_augmentation_hides_only_its_own_field() -> None:
    def augmented(shift: int) -> Rows:
        generator = np.random.default_rng()
        return Rows(lambda index: (ROWS[index] + generator.random(), index + shift))

    assert are_same(augmented(0), augmented(0))
    assert not are_same(augmented(0), augmented(1))


def test_edited_augmentation_is_told_from_other_labels() -> None:
    def sample(noise: float, shift: int):
        rows = Rows(lambda index: (ROWS[index] + noise * torch.rand(4), index + shift))
        return sample_data(rows, cpu_seconds=0)

    assert not sample(1, 0).matches(sample(2, 0))
    assert sample(1, 0).without_augmentation().matches(sample(2, 0))
    assert not sample(1, 0).without_augmentation().matches(sample(2, 1))


@pytest.mark.parametrize("action", ["writes", "waits"])
def test_interrupted_load_releases_a_shared_lock(tmp_path, action: str) -> None:
    lock = multiprocessing.Lock()

    def load(index: int) -> None:
        with lock:
            (tmp_path / "cache").touch() if action == "writes" else signal.pause()

    assert not sample_data(Rows(load), cpu_seconds=0).groups
    assert lock.acquire(block=False)


def test_sample_changes_no_generator_file_or_connection(tmp_path) -> None:
    (tmp_path / "rows").write_bytes(bytes(range(250)) * 4)
    generator = np.random.default_rng(0)
    ours, theirs = socket.socketpair()
    with ours, theirs, (tmp_path / "rows").open("rb", buffering=0) as file:

        def load(index: int):
            os.write(ours.fileno(), b"request")
            file.seek(index)
            return file.read(1), generator.random(), torch.rand(1)

        before = torch.get_rng_state()
        assert sample_data(Rows(load), cpu_seconds=0).groups
        assert file.tell() == 0
        assert generator.random() == np.random.default_rng(0).random()
        assert torch.equal(torch.get_rng_state(), before)
        ours.send(b"first")
        assert theirs.recv(100) == b"first"


@pytest.mark.parametrize("fault", ["raises", "writes", "exits"])
def test_dataset_that_cannot_be_sampled_is_compared_by_its_length(tmp_path, fault: str) -> None:
    loads = {
        "raises": lambda index: 1 / 0,
        "writes": lambda index: (tmp_path / "cache").write_text("x"),
        "exits": lambda index: os._exit(1),
    }
    sample = sample_data(Rows(loads[fault]), cpu_seconds=1)
    assert (sample.length, sample.groups) == (100, ())
    assert not list(tmp_path.iterdir())


def test_training_data_is_the_longest_dataset() -> None:
    train = range(10**15)
    loaders = [DataLoader(range(10)), DataLoader(train), DataLoader(train, batch_size=2)]
    assert find_training_data() == ([loaders[1].dataset], False)


def test_weights_differ_beyond_rounding_but_not_by_their_dtype() -> None:
    model = nn.Sequential(nn.Linear(300, 300), nn.Linear(300, 2))
    items = Items({"model": model})
    recorded = sketch_weights(items)
    with torch.no_grad():
        model[0].weight.mul_(1 + 1e-6)
        model[1].weight.add_(torch.randn(2, 300) * model[1].weight.std() / 100)
    assert changed_weights(recorded, sketch_weights(items)) == ["model.1.weight"]
    model.bfloat16()
    assert changed_weights(recorded, sketch_weights(items)) == []
