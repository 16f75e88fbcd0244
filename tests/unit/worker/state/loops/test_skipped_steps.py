"""Tests for which loops `--skip-steps` applies to."""

from __future__ import annotations

import pytest
from torch.utils.data import DataLoader

from reknit._utils.errors import UsageError
from reknit.events import StepRanges
from reknit.worker.state.loops.skipped_steps import Iterations, record_inner_loop, yields_steps


def test_loop_never_skips_after_it_has_contained_another_loop() -> None:
    iterations = Iterations(has_steps=True, has_inner_loop=False, skipped_step=None)
    assert yields_steps(iterations, range(10))
    record_inner_loop(iterations, StepRanges.parse("4"))
    assert not yields_steps(iterations, range(10))
    assert not yields_steps(iterations, DataLoader([1]))


def test_inner_loop_after_a_skip_is_an_error_until_the_skips_are_cleared() -> None:
    iterations = Iterations(has_steps=True, has_inner_loop=False, skipped_step=4)
    with pytest.raises(UsageError, match="whole epoch as step 4"):
        record_inner_loop(iterations, StepRanges.parse("4"))
    record_inner_loop(iterations, StepRanges())


def test_first_item_is_a_step_only_for_a_loader() -> None:
    iterations = Iterations(has_steps=False, has_inner_loop=False, skipped_step=None)
    assert yields_steps(iterations, DataLoader([1]))
    assert not yields_steps(iterations, range(10))
