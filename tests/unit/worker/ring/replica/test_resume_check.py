"""A difference in a repeated step stops the ring only if nothing else explains it."""

from __future__ import annotations

import itertools
from collections.abc import Iterable

import pytest

from reknit.worker.ring.replica.resume_check import ResumeCheck, StepRecord

RECORDS = {4: StepRecord(40, 50, 0.1), 5: StepRecord(50, 0, 0.1)}


def repeat(
    check: ResumeCheck, weights: int, sums: Iterable[int], *, can_repeat: bool = True
) -> None:
    """Repeat the recorded steps, of which the first one results in `weights`."""
    check.before_sum(4, 40, can_repeat=can_repeat)
    check.after_step(4, StepRecord(40, weights, 0.1))
    for chain in sums:
        check.before_sum(5, weights, can_repeat=can_repeat)
        if not check.needs_repetition:
            break
        check.add_sum(chain)
    check.after_step(5, StepRecord(weights, 0, 0.1))


def test_record_survives_its_stored_form() -> None:
    assert StepRecord.decode(RECORDS[4].encode()) == RECORDS[4]


@pytest.mark.parametrize(
    ("weights", "sums", "differs"),
    [(50, [7] * 9, False), (51, [7] * 9, True), (51, [7, 7, 7, 7, 8, 7, 7, 7, 7], False)],
    ids=["equal", "deterministic", "random"],
)
def test_other_weights_differ_only_when_the_sums_are_equal(
    weights: int, sums: list[int], differs: bool
) -> None:
    check = ResumeCheck(RECORDS, is_exact=True)
    repeat(check, weights, sums)
    assert (bool(check.difference), check.is_open) == (differs, differs)


@pytest.mark.parametrize(
    ("is_exact", "is_explained", "can_repeat"),
    [(False, False, True), (True, True, True), (True, False, False)],
    ids=["kernels", "edit or rollback", "stream"],
)
def test_other_weights_are_accepted_when_they_have_another_cause(
    is_exact: bool, is_explained: bool, can_repeat: bool
) -> None:
    check = ResumeCheck(RECORDS, is_exact=is_exact, is_explained=lambda: is_explained)
    repeat(check, 51, itertools.repeat(7, 9), can_repeat=can_repeat)
    assert not check.is_open


def test_update_of_the_only_recorded_step_is_compared() -> None:
    check = ResumeCheck({4: RECORDS[4]}, is_exact=True)
    assert check.needs_result(4)
    repeat(check, 51, itertools.repeat(7, 9))
    assert "after step 4" in check.difference


@pytest.mark.parametrize(("rate", "differs"), [(0.1001, False), (0.01, True)])
def test_first_learning_rate_is_compared_with_a_margin(rate: float, differs: bool) -> None:
    check = ResumeCheck(RECORDS)
    check.after_step(4, StepRecord(41, 0, rate))
    assert bool(check.difference) == differs
