"""Tests that the rows of a dataset are described only once, and that no change is missed."""

from __future__ import annotations

import dataclasses
import types
from unittest.mock import patch

import numpy as np
import pytest
import torch

from reknit.worker.state.attributes import descriptions
from reknit.worker.trainer.data.data_attributes import DataAttributes


def make_rows():
    return [
        {"x": row, "mask": np.ones(2), "meta": types.SimpleNamespace(weight=1)}
        for row in torch.arange(1200).view(300, 4)
    ]


def test_unchanged_rows_are_described_once() -> None:
    rows = make_rows()
    first = DataAttributes({"dataset": rows}, ()).values
    with patch.object(descriptions, "pack", wraps=descriptions.pack) as pack:
        attributes = DataAttributes({"dataset": rows}, ())
        with attributes.preserved():
            pass
    assert attributes.values == first != {}
    assert not pack.called


@pytest.mark.parametrize(
    "change",
    [
        lambda row: row["x"].numpy().fill(0),
        lambda row: row.update(x=row["x"].view(2, 2)),
        lambda row: row.update(x=row["x"].view(torch.float64)),
        lambda row: row.update(x=row["x"].view(2, 2).T),
        lambda row: row["mask"].fill(0),
        lambda row: setattr(row["meta"], "weight", 1.0),
    ],
)
def test_change_of_one_row_is_noticed_and_undone(change) -> None:
    rows = make_rows()
    attributes = DataAttributes({"dataset": rows}, ())
    with attributes.preserved():
        change(rows[123])
        assert DataAttributes({"dataset": rows}, ()).values != attributes.values
    assert DataAttributes({"dataset": rows}, ()).values == attributes.values


@dataclasses.dataclass(slots=True)
class Slotted:
    value: int
    label: int = 0


@pytest.mark.parametrize("root", ["dataset", "collator"])
def test_change_of_a_slot_is_noticed_and_undone(root: str) -> None:
    rows = [Slotted(number) for number in range(600)]
    roots = {root: rows if root == "dataset" else rows[123]}
    attributes = DataAttributes(roots, ())
    with attributes.preserved():
        rows[123].value = -1
        assert DataAttributes(roots, ()).values != attributes.values
    assert rows[123].value == 123
