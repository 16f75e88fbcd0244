"""Collectives before `loss.backward()`: first each process has its own values, then those of all."""

from __future__ import annotations

import pytest
import torch

from reknit.core.errors import UsageError
from reknit.worker.torchrun_script.collectives.process_group import Given
from reknit.worker.torchrun_script.collectives.step_collectives import StepCollectives


def given(value: float, call: str = "all_reduce(SUM)") -> Given:
    return Given(call, (torch.tensor([value]),), "train.py:3")


def values(found: dict[int, Given]) -> list[float]:
    return [found[rank].tensors[0].item() for rank in sorted(found)]


def test_what_all_have_brought_is_known_in_the_second_round() -> None:
    told = {}
    for slot in range(2):  # the last process has no samples at the end of an epoch
        one = StepCollectives(3)
        one.begin(None)
        assert values(one.exchange(given(slot))) == [slot] * 3
        assert values(one.exchange(given(10 + slot, "all_gather"))) == [10 + slot] * 3
        told[slot] = one.pack()
    one = StepCollectives(3)
    one.begin(told)
    assert values(one.exchange(given(7.0))) == [0, 1, 0]
    with pytest.raises(UsageError, match="has come to all_gather"):
        one.exchange(given(7.0))
    one.begin({0: [], 1: []})  # nobody has come to one: it is for a log that is written now and then
    assert values(one.exchange(given(7.0))) == [7.0] * 3


def test_pickled_objects_may_have_other_lengths() -> None:
    def text(length: int) -> Given:
        return Given("all_gather", (torch.full((length,), 65, dtype=torch.uint8),), "train.py:3")

    one = StepCollectives(2)
    one.begin(None)
    one.exchange(text(3))
    told = {0: one.pack()}
    one.begin(None)
    one.exchange(text(5))
    one.begin(told | {1: one.pack()})
    found = one.exchange(text(5))
    assert [found[rank].tensors[0].tolist() for rank in (0, 1)] == [[65, 65, 65, 0, 0], [65] * 5]


def test_large_tensors_do_not_travel_with_each_gradient() -> None:
    one = StepCollectives(2)
    one.begin(None)
    with pytest.raises(UsageError, match="more than 1 MB"):
        one.exchange(Given("all_gather", (torch.zeros(1 << 19),), "train.py:3"))
