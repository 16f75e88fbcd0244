"""The verdict on the steps that were repeated after a restart."""

from __future__ import annotations

import pytest

from reknit.worker.state.snapshots.parts import StepDigests
from reknit.worker.state.verification.verdict import Comparison, compare, is_conclusive, verdict

SAME = StepDigests(*[0] * len(StepDigests._fields))


def trace(**changes: int) -> dict[int, StepDigests]:
    """Return a trace of two steps, whose second step has the given digests."""
    return {5: SAME, 6: SAME._replace(**changes)}


def test_verdict_claims_only_what_was_compared() -> None:
    assert verdict([compare(trace(), {7: SAME})], deterministic_kernels=True) is None
    outcome, detail = verdict([compare(trace(), trace()), Comparison()], deterministic_kernels=True)
    assert outcome == "verified"
    assert "2 compared steps (up to step 6) on 1 of 2 ranks" in detail


@pytest.mark.parametrize("field", StepDigests._fields)
def test_only_different_weights_are_excused_by_nondeterministic_kernels(field: str) -> None:
    comparison = compare(trace(), trace(**{field: 1}))
    assert verdict([comparison], deterministic_kernels=True).outcome == "differs"
    expected = "nondeterministic" if field == "weights" else "differs"
    assert verdict([comparison], deterministic_kernels=False).outcome == expected
    assert is_conclusive(comparison, deterministic_kernels=False) == (expected == "differs")


def test_verdict_names_the_earliest_cause() -> None:
    comparisons = [compare(trace(), trace(weights=1)), compare(trace(), trace(weights=1, batch=1))]
    detail = verdict(comparisons, deterministic_kernels=True).detail
    assert "in step 6, the batch of rank 1" in detail
    assert "state.loop(loader, replay=True)" in detail
    assert "data position" in detail


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ({"weights": 1}, {"weights": 1}, "differs"),
        ({"weights": 1}, {"weights": 2}, "nondeterministic"),
        ({"weights": 1}, {}, "nondeterministic"),
        ({"weights": 1, "learning_rates": 1}, {"weights": 2, "learning_rates": 1}, "differs"),
    ],
)
def test_second_replay_separates_nondeterminism_from_lost_state(first: dict, second: dict, expected: str) -> None:
    comparison = compare(trace(), trace(**first), trace(**second))
    assert verdict([comparison], deterministic_kernels=True).outcome == expected
