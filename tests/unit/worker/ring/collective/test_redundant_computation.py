"""Tests for scheduling redundant computation and for attributing differences between workers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from reknit.worker.ring.collective.audit_messages import describe
from reknit.worker.ring.collective.redundant_computation import (
    AUDIT_INTERVAL,
    NO_GRADIENT,
    RECOMPUTE_ATTEMPTS,
    SAMPLE_ORDER_SLOT,
    AuditAttempt,
    AuditVerdict,
    evaluate,
    is_audit_due,
    select_checks,
)
from reknit.worker.ring.collective.step_agreement import Committed, StepDecision, StepRequests

from reknit.events import Range
from reknit.job.sampling.micro_batch_assignment import split
from reknit.worker.ring.collective import redundant_computation, step_agreement
from support.ring.exchange import exchange

ABC = ("a", "b", "c")


def attempts(**digests: str) -> list[AuditAttempt]:
    """Parse attempts such as `a="x1 x1 x2"`, where the letter is the batch digest and the digit the
    gradient digest.

    The digit 0 means no gradient. `-` marks a skipped micro-batch, and `+` a worker that joined
    later and has not been verified yet.
    """
    return [
        AuditAttempt(
            2,
            worker,
            ord(one[0]),
            int(one[1]) or NO_GRADIENT,
            left_out="-" in one,
            is_unverified="+" in one,
        )
        for worker, text in digests.items()
        for one in text.split()
    ]


@pytest.mark.parametrize(
    ("digests", "cause", "wrong"),
    [
        ({"a": "x1", "b": "x1"}, "", ()),
        ({"a": "x1", "b": "x2"}, "contested", ()),
        ({"a": "x1 x1 x1", "b": "x2 x2 x2", "c": "x1 x1"}, "contested", ()),
        ({"a": "x1 x1 x1", "b": "x2 x2 x2", "c": "x1 x1 x1"}, "machine", ("b",)),
        ({"a": "x1 x1 x1", "b": "x2 x3 x1", "c": "x1 x1 x1"}, "machine", ("b",)),
        ({"a": "x1 x1 x1", "b": "y2 y2 y2", "c": "x1 x1 x1"}, "data", ("b",)),
        ({"a": "y2 y2 y2", "b": "x1 x1 x1", "c": "x1 x1 x1"}, "data", ("a",)),
        ({"a": "x1 x1 x1", "b": "y2 y2 y2", "c": "z3 z3 z3"}, "data", ("b", "c")),
        ({"a": "x1 y2 z3", "b": "u4 v5 w6", "c": "r7 s8 t9"}, "chance", ()),
        ({"a": "x1 x2 x3", "b": "x4 x5 x6", "c": "x7 x8 x9"}, "chance", ()),
        ({"a": "x1 x1 x1", "b": "x2 x2 x2"}, "unknown", ("a", "b")),
        ({"a": "x1 x1 x1", "b": "x2 x3 x4"}, "chance", ()),
        ({"a": "x1+ x1+ x1+", "b": "x2 x2 x2"}, "machine", ("a",)),
        ({"a": "x1+ x1+ x1+", "b": "x2+ x2+ x2+"}, "unknown", ("a", "b")),
        ({"a": "x1+ x2+ x3+", "b": "x4 x4 x4"}, "chance", ()),
        ({"a": "y1+ y1+ y1+", "b": "x2 x2 x2"}, "data", ("a",)),
        ({"a": "x1 x1 x1", "b": "x2+ x2+ x2+", "c": "x2 x2 x2"}, "machine", ("a",)),
        ({"a": "x1 x1 x1", "b": "x2+ x2+ x2+", "c": "x2+ x2+ x2+"}, "machine", ("b", "c")),
        ({"a": "x1 x1 x1", "b": "y2+ y2+ y2+", "c": "y2+ y2+ y2+"}, "data", ("b", "c")),
        ({"a": "x1+ x1+ x1+", "b": "x2+ x2+ x2+", "c": "x2+ x2+ x2+"}, "machine", ("a",)),
        ({"a": "x1 x1 x1", "b": "y2 y2 y2"}, "data", ("b",)),
        ({"a": "x1 x2 x3"}, "chance", ()),
        ({"a": "x1 x2"}, "contested", ()),
        ({"a": "x0-"}, "", ()),
        ({"a": "x0- x0-", "b": "", "c": ""}, "contested", ()),
        ({"a": "x0- x0- x0-", "b": "x1 x1 x1"}, "left out", ("a",)),
        ({"a": "x0- x0 x1", "b": "x1 x1 x1", "c": "x1 x1 x1"}, "left out", ("a",)),
        ({"a": "x0- x0- x0-", "b": "x0- x0- x0-", "c": "x0- x0- x0-"}, "", ()),
    ],
)
def test_verdict_identifies_cause_and_faulty_workers(
    digests: dict[str, str], cause: str, wrong: tuple[str, ...]
) -> None:
    verdict = evaluate(attempts(**digests), tuple(digests))
    assert (verdict.cause, verdict.wrong) == (cause, wrong)
    assert verdict.commits == (cause in ("", "chance"))
    if wrong and cause != "unknown":
        assert verdict.reporter not in wrong
        assert verdict.reporter in digests
    if cause not in ("", "contested"):
        assert "slot 2 of step 7 (samples 1, 2)" in describe(verdict, 7, (1, 2))


@pytest.mark.parametrize(
    ("digests", "cause", "wrong"),
    [
        ({"a": "x1", "b": "x1"}, "", ()),
        ({"a": "x1", "b": "x2"}, "kernels", ()),
        ({"a": "x1 x2"}, "kernels", ()),
        ({"a": "x1", "b": "x2+", "c": ""}, "kernels", ()),
        ({"a": "x1", "b": "y2"}, "contested", ()),
        ({"a": "x1 x2 x3", "b": "y4 y5 y6", "c": "x7 x8 x9"}, "data", ("b",)),
        ({"a": "y1+ y2+ y3+", "b": "x4 x5 x6"}, "data", ("a",)),
        ({"a": "x1 y2 z3", "b": "u4 v5 w6"}, "chance", ()),
        ({"a": "x0-", "b": "x1"}, "contested", ()),
        ({"a": "x0-", "b": "x0"}, "", ()),
        ({"a": "x0- x0 x0", "b": "x1 x2 x3"}, "left out", ("a",)),
        ({"a": "x1 x2 x3", "b": "x0 x0 x0", "c": "x4 x5 x6"}, "machine", ("b",)),
    ],
)
def test_verdict_ignores_only_gradient_values_when_gradients_are_inexact(
    digests: dict[str, str], cause: str, wrong: tuple[str, ...]
) -> None:
    verdict = evaluate(attempts(**digests), tuple(digests), exact_gradients=False)
    assert (verdict.cause, verdict.wrong) == (cause, wrong)
    assert verdict.commits == (cause in ("", "chance", "kernels"))


@given(st.lists(st.lists(st.integers(1, 3), min_size=1, max_size=4), min_size=1, max_size=8))
def test_gradient_values_never_prevent_a_commit_when_gradients_are_inexact(
    gradients: list[list[int]],
) -> None:
    voters = [f"w{number}" for number in range(len(gradients))]
    tries = [
        AuditAttempt(0, worker, 1, one)
        for worker, own in zip(voters, gradients, strict=True)
        for one in own
    ]
    verdict = evaluate(tries, voters, exact_gradients=False)
    assert verdict.cause == ("kernels" if len({attempt.gradient for attempt in tries}) > 1 else "")
    assert verdict.num_verified_slots == (len(voters) > 1), "joining workers would remain unproven"


def test_inexact_gradients_do_not_hide_different_data_in_the_same_step() -> None:
    noisy = attempts(a="x1", b="x2")
    data = [AuditAttempt(5, "a", 1, 1), AuditAttempt(5, "b", 2, 1)]
    assert evaluate([*noisy, *data], ("a", "b"), exact_gradients=False) == AuditVerdict(
        redundant_computation.Cause.CONTESTED, 5
    )
    order = [AuditAttempt(SAMPLE_ORDER_SLOT, "a", 1, 0), AuditAttempt(SAMPLE_ORDER_SLOT, "b", 2, 0)]
    assert evaluate([*noisy, *order], ("a", "b"), exact_gradients=False).cause == "data"


def test_description_of_inexact_gradients_names_kernels_and_not_random_numbers() -> None:
    verdict = evaluate(attempts(a="x1", b="x2"), ("a", "b"), exact_gradients=False)
    description = describe(verdict, 7, (1, 2))
    for expected in (
        "slot 2 of step 7",
        "nondeterministic kernels",
        "use_deterministic_algorithms(True)",
        "benchmark",
    ):
        assert expected in description
    assert "random" not in description


@pytest.mark.parametrize(
    ("exact", "cause"),
    [((True, True), "contested"), ((True, False), "kernels"), ((False, True), "kernels")],
)
def test_mismatch_is_a_fault_only_when_all_workers_expect_exact_gradients(
    exact: tuple[bool, bool], cause: str
) -> None:
    first, second = (
        StepRequests(attempts=(attempt,), exact_gradients=own)
        for attempt, own in zip(attempts(a="x1", b="x2"), exact, strict=True)
    )
    requests = step_agreement.merge(step_agreement.decode(step_agreement.encode(first)), second)
    decision = step_agreement.decide(
        requests, owned("a", "b"), 8, generation=1, ring=("a", "b"), up_to_date_workers=("a", "b")
    )
    assert step_agreement.decode(step_agreement.encode(decision)).audit.cause == cause


def test_matching_slots_are_counted() -> None:
    both = [AuditAttempt(slot, worker, 1, 1) for slot in (0, 3) for worker in "ab"]
    assert evaluate(both, ("a", "b")) == AuditVerdict(num_verified_slots=2)
    assert (
        evaluate(
            [*both, AuditAttempt(1, "a", 1, 1), AuditAttempt(1, "a", 1, 1)], ("a", "b")
        ).num_verified_slots
        == 2
    ), "a worker's comparison with itself must not count"


@given(
    workers=st.integers(1, 9),
    slots=st.integers(1, 20),
    used=st.integers(1, 20),
    turn=st.integers(0, 400),
)
def test_each_worker_checks_another_and_is_checked(
    workers: int, slots: int, used: int, turn: int
) -> None:
    owners = [r for r in split(slots, [f"w{n}" for n in range(workers)]) if r.end > r.first]
    used = min(used, slots)
    busy = {r.worker for r in owners if r.first < min(r.end, used)}
    found = select_checks(turn * AUDIT_INTERVAL, owners, used)
    assert {c.checker for c in found} == {c.owner for c in found} == busy
    assert all((c.checker != c.owner) == (len(busy) > 1) for c in found)
    for check in found:
        owner = next(r for r in owners if r.worker == check.owner)
        assert owner.first <= check.slot < min(owner.end, used)


def test_description_names_unverified_steps() -> None:
    verdict = evaluate(attempts(a="x1 x1 x1", b="x2 x2 x2", c="x1 x1 x1"), ABC)
    description = describe(verdict, AUDIT_INTERVAL, (1,), compared=128)
    assert description.endswith(
        f"b computed in steps 129 to {AUDIT_INTERVAL - 1} were not verified"
    )
    assert "not verified" not in describe(verdict, 1, (1,), compared=0)


def test_majority_without_a_batch_digest_is_not_blamed() -> None:
    batches = {"a": 7, "b": 0, "c": 0}
    once = [AuditAttempt(2, worker, batch, gradient=1) for worker, batch in batches.items()]
    assert evaluate(once * RECOMPUTE_ATTEMPTS, ABC).wrong == ("a",)


def owned(*workers: str) -> tuple[Range, ...]:
    return tuple(r for r in split(8, workers) if r.end > r.first)


def test_workers_agree_on_start_of_initial_checks() -> None:
    """Worker a is there from the start.

    Worker c syncs before step 5, gets slots at step 9, dies and returns.
    """
    memberships = [*["a b"] * 9, *["a b c"] * 6, *["a b"] * 5, *["a b c"] * 9]
    start_steps: dict[str, list[int | None]] = {}
    for worker, first in (("a", 0), ("c", 5)):
        auditing = exchange(worker, slots=8, total=100)._protocol.audit
        for step in range(first, len(memberships) - 1):
            here, then = (owned(*memberships[at].split()) for at in (step, step + 1))
            # After an abrupt membership change, the new worker first appears in the step itself.
            if step == 19:
                then = here
            auditing.on_committed(
                Committed(
                    step,
                    1,
                    here,
                    StepDecision(then, audit=AuditVerdict(num_verified_slots=1)),
                    0,
                    0,
                )
            )
            start_steps.setdefault(worker, []).append(auditing.schedule.start_step)
        assert auditing.schedule.last_compared == len(memberships) - 2
    assert start_steps["a"][8:20] == start_steps["c"][3:15] == [9] * 11 + [9]
    assert start_steps["a"][20:] == start_steps["c"][15:] == [20] * 8
    assert [step for step in range(9, 30) if is_audit_due(step, 9)] == [9, 10, 11, 13, 17, 25]


def test_last_verified_step_is_not_before_worker_started() -> None:
    """The run resumes from a checkpoint at step 1000, and c joins in step 1005, whose slots are
    compared.
    """
    auditing = exchange("a", slots=8, total=2000)._protocol.audit
    assert auditing.last_verified_step(["a"], 1000) == 999
    for step in range(1000, 1005):
        auditing.on_committed(
            Committed(step, 1, owned("a", "b"), StepDecision(owned("a", "b")), 0, 0)
        )
    assert auditing.last_verified_step(["a", "b"], 1005) == 999
    assert auditing.last_verified_step(["c"], 1005) == 1004


def test_joining_worker_is_unproven_until_its_slot_is_compared() -> None:
    driver = exchange("a", slots=8, total=100)
    auditing = driver._protocol.audit
    assert not auditing.join.unproven
    auditing.reset_for_sync()
    for step, mine in ((0, False), (1, True)):
        assert auditing.join.unproven
        driver._protocol.log.step = step
        if mine:
            auditing.record_attempt(0, 1, 1, skipped=False)
        auditing.on_committed(
            Committed(
                step,
                1,
                owned("a", "b"),
                StepDecision(owned("a", "b"), audit=AuditVerdict(num_verified_slots=2)),
                0,
                0,
            )
        )
    assert not auditing.join.unproven


def test_every_pair_of_workers_is_eventually_compared() -> None:
    owners = split(8, ABC)
    met = {
        (c.checker, c.owner)
        for step in range(3 * AUDIT_INTERVAL)
        if is_audit_due(step)
        for c in select_checks(step, owners, 8)
    }
    assert met == {(a, b) for a in ABC for b in ABC if a != b}
    assert (
        sum(map(is_audit_due, range(100 * AUDIT_INTERVAL)))
        <= 100 + redundant_computation.INITIAL_STEPS + (100 * AUDIT_INTERVAL).bit_length()
    )
    assert RECOMPUTE_ATTEMPTS >= 2


def test_inexact_kernels_keep_the_credit_for_reproduced_references() -> None:
    joining = AuditAttempt(0, "b", 1, 2, is_unverified=True, state_copy_step=100)
    verdict = evaluate([AuditAttempt(0, "a", 1, 1), joining], ("a", "b"), exact_gradients=False)
    assert verdict.cause is redundant_computation.Cause.INEXACT_KERNELS
    assert verdict.state_copy_step == 100


def test_worker_that_lost_its_slots_does_not_vote() -> None:
    voters = ("a", "c")
    assert evaluate(attempts(a="x1", b="x2", c="x1"), voters).cause == "contested"
    assert evaluate(attempts(a="x1 x1 x1", b="x2", c="x1 x1 x1"), voters).commits
    assert evaluate(attempts(a="x1 x1 x1", b="x2", c="x2 x2 x2"), voters).cause == "unknown"
