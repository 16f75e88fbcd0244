"""Which slots an audit compares, and whom it blames."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import pytest

from reknit.job.sampling.micro_batch_assignment import split
from reknit.worker.ring.agreement import Attempt, Position, Report, Trust
from reknit.worker.ring.audits import AUDIT_INTERVAL, Audit, Cause, Verdict, judge
from reknit.worker.state.tensors.rounding import MARGIN, PROJECTION, SUMS


def verdict_of(text: str, *, is_exact: bool = True, samples: Sequence[int] = (1, 2)) -> Verdict:
    """Judge the attempts of the workers a, b and c, which are separated by `|`.

    In `x1`, the letter is the batch's digest, and the digit that of the gradient, or 0 for none.
    `-` marks a caught error, and `+` a joiner that has not passed an audit yet.
    """
    reports = [
        Report(
            worker=worker,
            activity="step",
            position=Position(total=9, step=7, audits_since=7, unverified_since=5),
            trust=Trust(is_proven="+" not in own),
            latest_contribution=-1 if "+" in own else 6,
            is_exact=is_exact,
            attempts=[
                Attempt(2, ord(each[0]), int(each[1]) or None, "OOM" if "-" in each else None)
                # Inexact kernels need twice as many repetitions.
                for each in own.split() * (1 if is_exact else 2)
            ],
        )
        for worker, own in zip("abc", text.split("|"), strict=False)
    ]
    return judge(reports, lambda slot: samples)


@pytest.mark.parametrize(
    ("attempts", "cause", "faulty"),
    [
        ("x1 | x1", Cause.NO_DIFFERENCE, ""),
        ("x1 | x2", Cause.CONTESTED, ""),
        ("x1 x1 x1 | x2 x2 x2 | x1 x1", Cause.CONTESTED, ""),
        ("x1 x1 x1 | x2 x2 x2 | x1 x1 x1", Cause.GRADIENT, "b"),
        ("x1 x1 x1 | x2 x3 x1 | x1 x1 x1", Cause.GRADIENT, "b"),
        ("x1 x1 x1 | y2 y2 y2 | x1 x1 x1", Cause.DATA, "b"),
        ("y2 y2 y2 | x1 x1 x1 | x1 x1 x1", Cause.DATA, "a"),
        ("x1 x1 x1 | y2 y2 y2 | z3 z3 z3", Cause.DATA, "bc"),
        ("x1 y2 z3 | u4 v5 w6 | r7 s8 t9", Cause.NONDETERMINISTIC, ""),
        ("x1 x2 x3 | x4 x5 x6 | x7 x8 x9", Cause.NONDETERMINISTIC, ""),
        ("x1 x1 x1 | x2 x2 x2", Cause.NO_MAJORITY, ""),
        ("x1 x1 x1 | x2 x3 x4", Cause.NONDETERMINISTIC, ""),
        ("x1+ x1+ x1+ | x2 x2 x2", Cause.GRADIENT, "a"),
        ("x1+ x1+ x1+ | x2+ x2+ x2+", Cause.NO_MAJORITY, ""),
        ("x1+ x2+ x3+ | x4 x4 x4", Cause.NONDETERMINISTIC, ""),
        ("y1+ y1+ y1+ | x2 x2 x2", Cause.DATA, "a"),
        ("x1 x1 x1 | x2+ x2+ x2+ | x2 x2 x2", Cause.GRADIENT, "a"),
        ("x1 x1 x1 | x2+ x2+ x2+ | x2+ x2+ x2+", Cause.GRADIENT, "bc"),
        ("x1 x1 x1 | y2+ y2+ y2+ | y2+ y2+ y2+", Cause.DATA, "bc"),
        ("x1+ x1+ x1+ | x2+ x2+ x2+ | x2+ x2+ x2+", Cause.GRADIENT, "a"),
        ("x1 x1 x1 | y2 y2 y2", Cause.DATA, "b"),
        ("x1 x2 x3", Cause.NONDETERMINISTIC, ""),
        ("x1 x2", Cause.CONTESTED, ""),
        ("x0-", Cause.NO_DIFFERENCE, ""),
        ("x0- x0- |  | ", Cause.CONTESTED, ""),
        ("x0- x0- x0- | x1 x1 x1", Cause.SKIPPED, "a"),
        ("x0- x0 x1 | x1 x1 x1 | x1 x1 x1", Cause.SKIPPED, "a"),
        ("x0- x0- x0- | x0- x0- x0- | x0- x0- x0-", Cause.NO_DIFFERENCE, ""),
    ],
)
def test_verdict_names_the_cause_and_the_faulty(attempts: str, cause: Cause, faulty: str) -> None:
    verdict = verdict_of(attempts)
    assert (verdict.cause, "".join(verdict.faulty)) == (cause, faulty)
    if cause not in (Cause.NO_DIFFERENCE, Cause.CONTESTED):
        assert "slot 2 of step 7 (samples 1, 2)" in verdict.reason


@pytest.mark.parametrize(
    ("attempts", "cause", "faulty"),
    [
        ("x1 | x1", Cause.NO_DIFFERENCE, ""),
        ("x1 | x2", Cause.KERNELS, ""),
        ("x1 x2", Cause.KERNELS, ""),
        ("x1 | x2+ | ", Cause.KERNELS, ""),
        ("x1 | y2", Cause.CONTESTED, ""),
        ("x1 x2 x3 | y4 y5 y6 | x7 x8 x9", Cause.DATA, "b"),
        ("y1+ y2+ y3+ | x4 x5 x6", Cause.DATA, "a"),
        ("x1 y2 z3 | u4 v5 w6", Cause.NONDETERMINISTIC, ""),
        ("x0- | x1", Cause.CONTESTED, ""),
        ("x0- | x0", Cause.NO_DIFFERENCE, ""),
        ("x0- x0 x0 | x1 x2 x3", Cause.SKIPPED, "a"),
        ("x1 x2 x3 | x0 x0 x0 | x4 x5 x6", Cause.GRADIENT, "b"),
    ],
)
def test_inexact_kernels_excuse_only_the_values(attempts: str, cause: Cause, faulty: str) -> None:
    verdict = verdict_of(attempts, is_exact=False)
    assert (verdict.cause, "".join(verdict.faulty)) == (cause, faulty)


def rounded_verdict(*workers: Sequence[float], numerics: Sequence[int] = (0, 0, 0)) -> Verdict:
    """Judge gradients of the given lengths, which point in one direction."""
    reports = [
        Report(
            worker=worker,
            activity="step",
            position=Position(total=9, step=7),
            is_exact=False,
            numerics=digest,
            attempts=[
                Attempt(2, 1, hash(length), projection=PROJECTION.pack(*[length] * SUMS))
                for length in lengths
            ],
        )
        for worker, lengths, digest in zip("abc", workers, numerics, strict=False)
    ]
    return judge(reports, lambda slot: [])


CLOSE = [1.0, 1.001, 1.002] * 2
OFF = [1.1, 1.101, 1.102] * 2


@pytest.mark.parametrize(
    ("workers", "cause", "faulty"),
    [
        pytest.param([[1.0], [1.04]], Cause.KERNELS, "", id="within_margin"),
        pytest.param([[1.0], [1.1]], Cause.CONTESTED, "", id="beyond_margin"),
        pytest.param([CLOSE, OFF, CLOSE], Cause.GRADIENT, "b", id="wrong"),
        pytest.param([CLOSE, OFF], Cause.NO_MAJORITY, "", id="wrong_of_two"),
        pytest.param([CLOSE, [2, 3, 4, 5, 6, 7], CLOSE], Cause.GRADIENT, "b", id="erratic"),
        pytest.param([CLOSE, [1e9, *CLOSE[1:]], CLOSE], Cause.GRADIENT, "b", id="once_grossly"),
        pytest.param([CLOSE, [1.3, *CLOSE[1:]], CLOSE], Cause.KERNELS, "", id="once_tipped"),
        pytest.param([[*CLOSE[1:], 0.9], OFF], Cause.KERNELS, "", id="sensitive"),
    ],
)
def test_inexact_kernels_excuse_only_rounding(workers: list, cause: Cause, faulty: str) -> None:
    verdict = rounded_verdict(*workers)
    assert (verdict.cause, "".join(verdict.faulty)) == (cause, faulty)


def test_gradients_of_different_hardware_are_not_compared() -> None:
    assert rounded_verdict([1.0], [2.0], numerics=[1, 2]).cause is Cause.KERNELS


def test_sensitive_model_raises_the_margin_until_the_next_join() -> None:
    position = Position(total=9, margin=rounded_verdict([*CLOSE[1:], 0.9], OFF).margin)
    assert position.margin > 0.25
    position.assign(split(2, ["a"]))
    assert position.margin == MARGIN


def test_verdict_counts_the_steps_that_were_not_verified() -> None:
    assert verdict_of("x1 x1 x1 | x2 x2 x2 | x1 x1 x1").unverified_steps == 2
    assert verdict_of("x1 x1 x1 | x2+ x2+ x2+").unverified_steps == 0


def test_verdict_lists_only_the_first_samples_of_a_large_micro_batch() -> None:
    verdict = verdict_of("x1 x2 x3", samples=range(1000))
    assert "(samples 0, 1, 2, 3, 4, 5, 6, 7, …)" in verdict.reason


@pytest.mark.parametrize("contested_slot", [2, None])
def test_attempts_that_are_not_pairs_need_a_handshake(contested_slot: int | None) -> None:
    """Their checksums could cancel, as with two correct workers and two that have the same error.

    The attempts repeat a contested slot, or remain from the assignment before a recovery.
    """
    position = Position(total=9, owners=split(4, list("abcd")), contested_slot=contested_slot)
    audit = Audit()
    audit.select(position, "a", 4, is_due=False)
    audit.attempts += [Attempt(slot=2, batch=1, gradient=1)] * 3
    assert audit.checksum(position) is None


@pytest.mark.parametrize(
    ("is_sparse", "expected"),
    [(False, [100, 101, 102, 104, 108, 116, 132, 150, 164]), (True, [100, 116, 150, 199])],
)
def test_schedule_after_a_join(is_sparse: bool, expected: list[int]) -> None:
    audit = Audit(is_sparse=is_sparse)
    positions = [Position(200, step, audits_since=100) for step in range(100, 200)]
    assert [each.step for each in positions if audit.is_scheduled(each)] == expected
    assert [each.step for each in positions if audit.compares_base(each)] == expected


@pytest.mark.parametrize("size", range(2, 8))
def test_each_owner_is_checked_in_each_audit_and_eventually_by_all(size: int) -> None:
    owners = split(size, [str(rank) for rank in range(size)])
    pairs: set[tuple[int, int]] = set()
    for step in range(0, size * AUDIT_INTERVAL, AUDIT_INTERVAL):
        checked: list[int] = []
        for rank in range(size):
            audit = Audit()
            audit.select(Position(step + 1, step, owners=owners), str(rank), size, is_due=True)
            checked += set(audit.missing_slots()) - {rank}
        assert sorted(checked) == list(range(size))
        pairs.update(enumerate(checked))
    assert pairs == set(itertools.permutations(range(size), 2))
