"""Which differences between two batches their digests show."""

from __future__ import annotations

import dataclasses

import torch

from reknit.worker.restart.checks.step_digests import of_value


@dataclasses.dataclass
class Batch:
    inputs: torch.Tensor
    loaded_at: float = 0.0


def test_keys_boundaries_and_tensors_of_dataclasses_are_compared() -> None:
    assert of_value({"a": 1}) != of_value({"b": 1})
    assert of_value([[1], [2, 3]]) != of_value([[1, 2], [3]])
    assert of_value(Batch(torch.ones(2))) != of_value(Batch(torch.zeros(2)))


def test_values_that_depend_on_the_process_are_ignored() -> None:
    assert of_value({"a": [1], "b": object()}) == of_value({"b": object(), "a": (1,)})
    assert of_value(Batch(torch.ones(2), 1.0)) == of_value(Batch(torch.ones(2), 2.0))


def test_addresses_of_keys_are_ignored() -> None:
    a, b = object(), object()
    ones = torch.ones(2)
    assert of_value({a: ones, b: -ones}) == of_value({a: -ones, b: ones})
    assert of_value({(0, a): 1, (0, b): 2}) == of_value({(0, b): 1, (0, a): 2})
    assert of_value({a: ones, b: -ones}) != of_value({a: ones, b: ones})
    assert of_value({(0, "x"): 1, (1, "x"): 2}) != of_value({(0, "x"): 2, (1, "x"): 1})
