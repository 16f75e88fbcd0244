"""What a step is, from what was seen of the first one."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.core.errors import UsageError
from reknit.worker.torchrun_script.batches.iterations_per_step import Rounds, cut, settled


@given(rounds=st.integers(1, 9), losses=st.integers(1, 4), first=st.integers(0, 50))
def test_rounds_and_losses_are_counted(rounds: int, losses: int, first: int) -> None:
    calls = [first + batch for batch in range(rounds) for _ in range(losses)]
    assert settled("train.py:9", calls, drawn=True) == Rounds("train.py:9", rounds, rounds * losses, drawn=True)


def test_rounds_that_differ_are_refused() -> None:
    with pytest.raises(UsageError, match="3 times for the 2 batches"):
        settled("x", [1, 1, 2], drawn=True)


@given(samples=st.integers(1, 200), batch=st.integers(1, 20), rounds=st.integers(1, 8))
def test_a_slot_is_cut_into_batches(samples: int, batch: int, rounds: int) -> None:
    parts = cut(samples, batch, rounds)
    assert [n for first, end in parts for n in range(first, end)] == list(range(samples))
    assert 1 <= len(parts) <= rounds
