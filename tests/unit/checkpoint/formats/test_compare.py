"""Tests for comparing two training states."""

from __future__ import annotations

import math

import torch

from reknit.checkpoint.formats.compare import compare, select_comparable


def test_compare_reports_differences_and_their_size() -> None:
    a = {
        "model": {
            "w": torch.tensor([3.0, 4.0, 0.0]),
            "n": torch.tensor(3),
            "half": torch.ones(2, dtype=torch.bfloat16),
        },
        "optimizer": {"param_groups": [{"lr": 0.1}], "state": {0: {"step": torch.tensor(1.0)}}},
    }
    b = {
        "model": {"w": torch.tensor([3.0, 4.5, -0.0]), "n": torch.tensor(3), "half": torch.ones(2)},
        "optimizer": {
            "param_groups": [{"lr": 0.2}],
            "state": {0: {"step": torch.tensor(1.0)}},
            "new": 1,
        },
    }
    found, total = compare(a, b)
    assert total == 6
    weights, half, rate, new = found
    assert (weights.name, weights.changed, weights.elements, weights.largest) == (
        "model.w",
        2,
        3,
        0.5,
    )
    assert weights.relative == 0.1
    assert (half.name, half.a, half.b, half.changed) == (
        "model.half",
        "bfloat16 (2,)",
        "float32 (2,)",
        0,
    )
    assert (rate.name, rate.a, rate.b) == ("optimizer.param_groups.0.lr", "0.1", "0.2")
    assert (new.name, new.a, new.b) == ("optimizer.new", "", "1")
    assert compare(a, a) == ([], 5)


def test_compare_treats_matching_nans_as_equal() -> None:
    nan = torch.tensor([math.nan, 1.0])
    assert compare({"w": nan}, {"w": nan.clone()})[0] == []
    [found] = compare({"w": nan}, {"w": torch.tensor([2.0, 1.5])})[0]
    assert (found.changed, math.isnan(found.largest)) == (2, True)


def test_checkpoint_and_weights_file_are_compared_by_weights() -> None:
    w = torch.ones(1)
    state = {"net": {"_orig_mod.w": w}, "optimizer": {"lr": 1}, "reknit": {"models": ["net"]}}
    assert select_comparable(state, {"": {"w": w}}) == ({"w": w}, {"w": w})
    assert select_comparable(state, state) == (state, state)
