"""Tests for which loops `--skip-steps` applies to."""

from __future__ import annotations

import pytest
from torch.utils.data import DataLoader

from reknit._utils.errors import UsageError
from support.loops import LocalJob, snapshot, start_training

pytestmark = pytest.mark.usefixtures("local_ranks")


def test_loop_never_skips_after_it_has_contained_another_loop() -> None:
    loops = start_training("3")
    epochs = []
    for epoch in loops.run(range(3)):
        epochs.append(epoch)
        if epoch == 1:
            list(loops.run(range(1)))
    assert epochs == [0, 1, 2]


def test_inner_loop_after_a_skip_is_an_error() -> None:
    loops = start_training("2")
    epochs = loops.run(range(3))
    assert [next(epochs), next(epochs)] == [0, 2]
    with pytest.raises(UsageError, match="whole epoch as step 2"):
        list(loops.run(range(1)))


def test_error_persists_after_a_resume_until_the_skips_are_cleared() -> None:
    job = LocalJob()
    original = job.start_training("2")
    epochs = original.run(range(4))
    assert [next(epochs), next(epochs)] == [0, 2]
    snapshot(original)

    def resume(skipped_steps: str) -> list[int]:
        loops = job.start_training(skipped_steps)
        return [epoch for epoch in loops.run(range(4)) for _ in loops.run(range(1))]

    with pytest.raises(UsageError, match="whole epoch as step 2"):
        resume("2")
    assert resume("none") == [3]


def test_first_item_is_a_step_only_for_a_loader() -> None:
    assert list(start_training("1").run(DataLoader([0, 1], batch_size=None))) == [1]
    assert list(start_training("1").run(range(2))) == [0, 1]
