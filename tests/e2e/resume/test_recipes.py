"""The recipes of docs/framework-recipes.md resume to the result of torchrun without failures."""

from __future__ import annotations

import pytest

from support.launcher_comparison import TIMEOUT, assert_kill_changes_nothing
from support.launchers import Place

pytestmark = pytest.mark.timeout(2 * TIMEOUT)


@pytest.mark.parametrize("seedable_sampler", ["", pytest.param("1", marks=pytest.mark.slow)])
def test_accelerate_resumes_from_memory_during_gradient_accumulation(place: Place, seedable_sampler: str) -> None:
    """The latest snapshot is in the second epoch, after the first of three accumulated batches."""
    actual = assert_kill_changes_nothing(place, "recipe_accelerate", kill_at=13, SEEDABLE=seedable_sampler)
    assert "resuming after step 12 from memory" in actual.shown, actual.shown


@pytest.mark.slow
def test_transformers_trainer_resumes_when_killed_during_save(place: Place) -> None:
    actual = assert_kill_changes_nothing(place, "recipe_trainer", kill_at=15)
    assert actual.shown.count("RESUMED from actual-checkpoints/checkpoint-10") == 2, actual.shown


@pytest.mark.slow
def test_lightning_trainer_resumes_when_killed_during_save(place: Place) -> None:
    actual = assert_kill_changes_nothing(place, "recipe_lightning", kill_at=24)
    assert "RESUMED at step 16" in actual.shown, actual.shown
