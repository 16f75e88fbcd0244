"""Tests for which loops `--skip-steps` applies to."""

from __future__ import annotations

import pytest
from torch.utils.data import DataLoader

from reknit.worker.state.loops.skipped_steps import Iterations, count_iteration, yields_steps


@pytest.mark.parametrize(
    ("history", "expected"),
    [("", False), ("s", True), ("e", False), ("sssse", False), ("eses", False), ("essse", True)],
)
def test_earlier_iterations_distinguish_steps_from_epochs(history: str, expected: bool) -> None:
    """In a history, `s` is a step, and `e` is an iteration that encloses another loop."""
    iterations = Iterations(enclosing=0, steps=0)
    for kind in history:
        count_iteration(iterations, is_step=kind == "s")
    assert yields_steps(iterations, range(10)) == expected


def test_first_item_of_loader_is_step() -> None:
    assert yields_steps(Iterations(enclosing=0, steps=0), DataLoader([1]))
