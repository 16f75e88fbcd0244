"""Data that a script changes on its dataset: what goes along, what is compared, and what is not seen."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import Dataset, Subset

from reknit.worker.data import content_digest
from reknit.worker.torchrun_script.late_objects.dataset_contents import DatasetContents
from reknit.worker.torchrun_script.late_objects.late_objects import LateObjects
from reknit.worker.torchrun_script.script_state import array_changes


class Box:
    def __init__(self, number: int) -> None:
        self.number = number


class Data(Dataset[Any]):
    def __init__(self) -> None:
        self.samples = [(f"{number}.jpg", number % 2) for number in range(100)]
        self.rows = [{"label": 0} for _ in range(100)]
        self.tensors = (torch.zeros(100, 3), np.zeros((100, 100)))
        self.pictures = [np.zeros(3) for _ in range(100)]
        self.boxes = [Box(number) for number in range(100)]
        self.cache: dict[int, int] = {}

    def __getitem__(self, index: int) -> int:
        self.cache[index] = index
        return index


def changed(change: Callable[[Data], object]) -> tuple[Data, Data, str]:
    """The dataset of a worker that has changed it, that of one who comes later, and why that one is refused."""
    here, there = Data(), Data()
    ours, theirs = DatasetContents(Subset(here, [0])), DatasetContents(Subset(there, [0]))
    change(here)
    refused = theirs.arrive(ours.export())
    assert refused or theirs.export() == ours.export()  # it can teach the next one
    return here, there, refused


@pytest.mark.parametrize(
    "change",
    [
        lambda data: data.samples.reverse(),
        lambda data: setattr(data, "samples", data.samples[:3]),
        lambda data: setattr(data, "made_late", {"a": [1]}),
        lambda data: data.rows[7].update(label=1),
        lambda data: data.tensors[0].data[5].add_(1),
        lambda data: data.tensors[1].fill(2),
    ],
)
def test_plain_data_go_along(change: Callable[[Data], object]) -> None:
    here, there, refused = changed(change)
    assert not refused
    assert content_digest.digest(there) == content_digest.digest(here) != content_digest.digest(Data())


def test_what_reading_writes_is_no_change() -> None:
    _, there, _ = changed(lambda data: data[3])
    assert not there.cache


def test_other_data_are_compared() -> None:
    assert "boxes was changed in mid training" in changed(lambda data: data.boxes.reverse())[2]
    both = Data(), Data()
    ours, theirs = map(DatasetContents, both)
    for data in both:
        data.boxes.reverse()
    assert not theirs.arrive(ours.export())


def test_what_is_not_seen_to_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(array_changes, "MOST_HASHED", 1000)
    data = Data()
    contents = DatasetContents(data)
    data.tensors[1][1, 1] = data.pictures[3][0] = 1
    assert not contents.export()
    data.tensors[1].fill(1)
    assert list(contents.export()) == ["the dataset.tensors"]


def test_a_function_that_a_dataset_keeps_is_no_change() -> None:
    data: Any = Data()
    data.loader = changed
    assert not LateObjects(sys._getframe(), {}, data, lambda _: False).export(None)
