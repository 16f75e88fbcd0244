"""Which differences between two batches their digests show."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import pytest
import torch

from reknit._utils import msgpack_codec
from reknit._utils.errors import ReknitError
from reknit.worker.state.checks.step_digests import of_batch, of_value
from reknit.worker.state.snapshots.parts import StepDigests


@dataclasses.dataclass
class Batch:
    inputs: torch.Tensor
    loaded_at: float = 0.0


def test_keys_boundaries_and_tensors_of_dataclasses_are_compared() -> None:
    assert of_batch({"a": 1}) != of_batch({"b": 1})
    assert of_batch([[1], [2, 3]]) != of_batch([[1, 2], [3]])
    assert of_batch(Batch(torch.ones(2))) != of_batch(Batch(torch.zeros(2)))


def test_values_that_depend_on_the_process_are_ignored() -> None:
    assert of_batch({"a": [1], "b": object()}) == of_batch({"b": object(), "a": (1,)})
    assert of_batch(Batch(torch.ones(2), 1.0)) == of_batch(Batch(torch.ones(2), 2.0))


def test_record_with_the_earlier_batch_digest_is_rejected() -> None:
    with pytest.raises(ReknitError):
        msgpack_codec.decode(msgpack_codec.encode([0] * 7), StepDigests | None)


@pytest.mark.parametrize("digest", [of_batch, of_value])
def test_addresses_of_keys_are_ignored(digest: Callable[[object], int]) -> None:
    a, b = object(), object()
    ones = torch.ones(2)
    assert digest({a: ones, b: -ones}) == digest({a: -ones, b: ones})
    assert digest({(0, a): 1, (0, b): 2}) == digest({(0, b): 1, (0, a): 2})
    assert digest({a: ones, b: -ones}) != digest({a: ones, b: ones})
    assert digest({(0, "x"): 1, (1, "x"): 2}) != digest({(0, "x"): 2, (1, "x"): 1})
