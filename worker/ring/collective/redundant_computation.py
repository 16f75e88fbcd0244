"""Pure functions that detect silent data corruption by computing some micro-batches on two workers.

This check (an *audit*) runs at the start of a run and after a worker joins, then at increasing
intervals, and also once every `AUDIT_INTERVAL` steps. In an audited step, each worker recomputes
one micro-batch of another worker. Both workers report their digests (an `AuditAttempt`) in the
step's control message, so the comparison happens before the step is committed. If the digests
differ, the commit is postponed. All *voters*, the workers with nonempty slots, then compute that
micro-batch `RECOMPUTE_ATTEMPTS` times. `evaluate` determines the cause, and `AuditVerdict.commits`
decides whether the step is committed. A worker that has joined is *unverified* until one of its
slots has been compared.

A joining worker performs its first checks while it catches up, so that they do not delay the ring.
For each check within `REFERENCE_STEPS` of the state copy, the state source publishes the digests of
one micro-batch (a *reference*). If the joining worker reproduces the references and misses no check
before its first slot, the intervals count from the copy. Otherwise they count from its first slot.

For example, the state is copied before step 100, so the steps 100, 101, 102, 104 and 108 get a
reference. A worker that reproduces them and computes its first slot in step 110 is checked in that
step, and then in 116 and 132. Without them, it is checked in 110, 111, 112, 114, 118 and so on.

Gradients are only required to match if the workers' kernels are deterministic. Otherwise a step
with different gradients is committed, and the check only enforces that the workers have the same
data and skip the same micro-batches.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
from collections.abc import Callable, Collection, Iterable, Sequence

import msgspec

from reknit.events import Range

INITIAL_STEPS = 2
"""The number of consecutive steps with redundant computation at the start of a run and after a
worker joins.
"""
AUDIT_INTERVAL = 150
"""The number of steps between regular checks, in which each worker recomputes one micro-batch of a
peer. This adds less than 1% of computation, even with one micro-batch per worker.
"""
REFERENCE_STEPS = 8
"""The number of steps after a copy of the state in which checks that are due get a reference."""
RECOMPUTE_ATTEMPTS = 3
"""How often each worker recomputes a micro-batch after a mismatch.

Two random results can be equal by chance.
"""

SAMPLE_ORDER_SLOT = -2
"""How the wire format marks a `SampleOrder` among the attempts, and a verdict about one."""
NO_SLOT = -1
"""The slot of a verdict that has found no difference."""
NO_GRADIENT = -1
"""The gradient digest of a micro-batch in which no parameter has received a gradient."""
NO_STEP = -1
"""Stands for a missing step in the wire format. It is less than any real step."""


class Cause(enum.StrEnum):
    """The outcome of computing one slot several times. The values are part of the wire format."""

    NO_DIFFERENCE = ""
    # The attempts differ, and more are needed to find the cause.
    CONTESTED = "contested"
    # A script has caught an error and skipped a slot that other workers can compute.
    SKIPPED = "left out"
    # The slot differs between the attempts of one worker, and no majority blames that worker.
    NONDETERMINISTIC = "chance"
    # Only the values of the gradients differ, and the kernels do not guarantee identical values.
    INEXACT_KERNELS = "kernels"
    # The workers have different samples.
    DIFFERENT_DATA = "data"
    # Some workers compute a different gradient from the same samples.
    FAULTY_WORKER = "machine"
    # The gradients differ, and it is impossible to determine which one is correct.
    NO_MAJORITY = "unknown"


@dataclasses.dataclass(frozen=True, slots=True)
class Check:
    """A micro-batch that both its owner and a second worker compute.

    A single worker computes it twice.
    """

    slot: int
    owner: str
    checker: str


class AuditAttempt(msgspec.Struct, frozen=True):
    """The digests from one computation of a micro-batch.

    The encoded field names are part of the wire format.
    """

    slot: int
    worker: str
    # The digest of the micro-batch as it was fetched, or 0 if it has none.
    batch_digest: int = msgspec.field(name="batch")
    # The digest of the gradient, or `NO_GRADIENT`.
    gradient: int
    # The script has caught an error and produced no gradient.
    left_out: bool = False
    # The worker has received its state, and none of its slots was compared since.
    is_unverified: bool = msgspec.field(default=False, name="new")
    # The step before which the state was copied for a join: 100 in the module's example. A joining
    # worker adopts it from the references that it reproduces.
    state_copy_step: int = msgspec.field(default=NO_STEP, name="since")


@dataclasses.dataclass(frozen=True, slots=True)
class SampleOrder:
    """The digest of the order that one worker's custom sampler has drawn for an epoch."""

    worker: str
    digest: int
    is_unverified: bool  # See `AuditAttempt`.

    def encode(self) -> AuditAttempt:
        """Return the control message's entry for this order, for `_compare_sample_orders`."""
        return AuditAttempt(
            SAMPLE_ORDER_SLOT,
            self.worker,
            batch_digest=self.digest,
            gradient=0,
            is_unverified=self.is_unverified,
        )


class AuditVerdict(msgspec.Struct, frozen=True):
    """The outcome of comparing redundantly computed micro-batches.

    The encoded field names are part of the wire format.
    """

    cause: Cause = Cause.NO_DIFFERENCE
    # The slot that differs, unless the verdict `is_about_sample_order`.
    slot: int = NO_SLOT
    # The workers whose slots must not be used.
    wrong: tuple[str, ...] = ()
    # A correct worker, if one is known.
    reporter: str = msgspec.field(default="", name="right")
    # The micro-batches already differ before the script receives them.
    in_batch: bool = False
    # The number of slots that several workers have computed, and that have passed the comparison.
    num_verified_slots: int = msgspec.field(default=0, name="checked")
    # The latest `AuditAttempt.state_copy_step` of the joining workers, if `credits_references`.
    state_copy_step: int = msgspec.field(default=NO_STEP, name="since")

    @property
    def is_about_sample_order(self) -> bool:
        """Whether the workers differ in their `SampleOrder`, and not in a micro-batch."""
        return self.slot == SAMPLE_ORDER_SLOT

    @property
    def credits_references(self) -> bool:
        """Whether the intervals between checks count from `state_copy_step`.

        This requires a passed comparison with joining workers that have all reproduced their
        references.
        """
        return self.state_copy_step != NO_STEP

    @property
    def commits(self) -> bool:
        """Whether the comparison allows the step to be committed."""
        return self.cause in (Cause.NO_DIFFERENCE, Cause.NONDETERMINISTIC, Cause.INEXACT_KERNELS)


AGREED = AuditVerdict()
"""The verdict of a step in which no micro-batch was computed redundantly."""


def is_audit_due(step: int, start_step: int | None = 0) -> bool:
    """Return whether a step includes redundant computation.

    `start_step` is the step from which the intervals of the latest join count, if it is known: the
    step of the state copy or of the worker's first slot. The interval doubles after the initial
    steps, because differences in a script's untracked state can take many steps to appear.
    """
    if step % AUDIT_INTERVAL == 0:
        return True
    if start_step is None or step < start_step:
        return False
    elapsed = step - start_step
    is_power_of_two = elapsed.bit_count() == 1
    return elapsed < INITIAL_STEPS or is_power_of_two


def select_checks(
    step: int, owners: Sequence[Range], used: int, start_step: int | None = 0
) -> tuple[Check, ...]:
    """Choose, in rotation, the micro-batch of a peer that each worker recomputes in a step.

    Only the first `used` slots contain samples. With the workers a, b and c, turn 0 has the
    distance 1: a checks the first slot of b, b that of c, and c that of a. Turn 1 has the distance
    2: a checks the second slot of c, and so on.
    """
    if not is_audit_due(step, start_step):
        return ()
    # The second term varies the choice between regular checks, in which the first is 0.
    turn = step % AUDIT_INTERVAL + step // AUDIT_INTERVAL
    busy = [owner for owner in owners if owner.first < min(owner.end, used)]
    distance = 0  # A single worker checks itself.
    if len(busy) > 1:
        distance = 1 + turn % (len(busy) - 1)

    checks = []
    for place, checker in enumerate(busy):
        owner = busy[(place + distance) % len(busy)]
        slots = range(owner.first, min(owner.end, used))
        checks.append(Check(slots[turn % len(slots)], owner.worker, checker.worker))
    return tuple(checks)


def evaluate(
    attempts: Sequence[AuditAttempt], voters: Sequence[str], *, exact_gradients: bool = True
) -> AuditVerdict:
    """Compare the digests of redundantly computed micro-batches, and identify any faulty workers.

    If any digests differ, the first matching row determines the cause:

        The sample orders differ.                              DIFFERENT_DATA
        A voter has not finished repeating the slot.           CONTESTED
        Some voters, but not all, have skipped the slot.       SKIPPED
        One worker's data varies between its attempts.         NONDETERMINISTIC
        The data differs between workers.                      DIFFERENT_DATA
        A majority agrees on the gradient (see `_majority`).   FAULTY_WORKER (the minority)
        One worker's gradient varies between its attempts.     NONDETERMINISTIC
        Some voters, but not all, are unverified.              FAULTY_WORKER (the unverified)
        None of these applies.                                 NO_MAJORITY

    Args:
        voters: The workers that own nonempty slots, in ring order. If they have different data and
            there is no majority, the first verified voter is considered correct.
        exact_gradients: Whether healthy workers always compute bitwise identical gradients. If they
            do not, the values of the gradients are no evidence against any worker. A missing
            gradient still is.
    """
    if exact_gradients:
        return _compare(attempts, voters)

    verdict = _compare([_without_gradient_value(attempt) for attempt in attempts], voters)
    distinct = {(attempt.slot, attempt.gradient) for attempt in attempts}
    digests_per_slot = collections.Counter(slot for slot, _ in distinct)
    differing = [slot for slot, count in digests_per_slot.items() if count > 1]
    if verdict.cause is not Cause.NO_DIFFERENCE or not differing:
        return verdict
    return msgspec.structs.replace(
        verdict, cause=Cause.INEXACT_KERNELS, slot=min(differing), reporter=voters[0]
    )


def _without_gradient_value(attempt: AuditAttempt) -> AuditAttempt:
    """Return an attempt whose gradient digest only shows whether a gradient exists."""
    if attempt.gradient == NO_GRADIENT:
        return attempt
    return msgspec.structs.replace(attempt, gradient=1)


def _compare(attempts: Sequence[AuditAttempt], voters: Sequence[str]) -> AuditVerdict:
    """Return the verdict for attempts that are expected to be bitwise identical.

    Sample orders are compared first, because a different order explains any other difference. A
    slot whose attempts differ remains contested until every voter has computed it
    `RECOMPUTE_ATTEMPTS` times.
    """
    by_slot: dict[int, list[AuditAttempt]] = collections.defaultdict(list)
    for attempt in attempts:
        by_slot[attempt.slot].append(attempt)
    if not by_slot:
        return AGREED

    order_verdict = _compare_sample_orders(by_slot.pop(SAMPLE_ORDER_SLOT, []), voters)
    if order_verdict is not None:
        return order_verdict

    contested = [slot for slot, group in sorted(by_slot.items()) if _is_contested(group, voters)]
    if not contested:
        return _agreement(by_slot.values())

    repeated = [slot for slot in contested if _is_fully_repeated(by_slot[slot], voters)]
    if not repeated:
        return AuditVerdict(Cause.CONTESTED, contested[0])

    slot = repeated[0]
    if any(attempt.worker not in voters for attempt in by_slot[slot]):
        # A worker that has lost its slots during this step still reports its attempts. It does not
        # repeat them and adds no gradient, so the comparison starts again without that worker.
        return _compare([attempt for attempt in attempts if attempt.worker in voters], voters)
    return _judge(slot, by_slot[slot], voters)


def _is_fully_repeated(attempts: Sequence[AuditAttempt], voters: Sequence[str]) -> bool:
    counts = collections.Counter(attempt.worker for attempt in attempts)
    return all(counts[worker] >= RECOMPUTE_ATTEMPTS for worker in voters)


def _compare_sample_orders(
    encoded: Sequence[AuditAttempt], voters: Sequence[str]
) -> AuditVerdict | None:
    """Return the verdict for results of `SampleOrder.encode`, or None if they agree."""
    digests = {order.worker: order.batch_digest for order in encoded}
    if len(set(digests.values())) <= 1:
        return None
    reported = [worker for worker in voters if worker in digests]
    return _find_different_data(SAMPLE_ORDER_SLOT, digests, encoded, reported)


def _agreement(attempts_by_slot: Iterable[Sequence[AuditAttempt]]) -> AuditVerdict:
    """Return the verdict for slots whose attempts all agree."""
    checked = 0
    copy_steps = []
    for attempts in attempts_by_slot:
        if len({attempt.worker for attempt in attempts}) > 1:
            checked += 1
        copy_steps += [attempt.state_copy_step for attempt in attempts if attempt.is_unverified]

    have_reproduced_references = bool(copy_steps) and NO_STEP not in copy_steps
    if not have_reproduced_references:
        return AuditVerdict(num_verified_slots=checked)
    return AuditVerdict(num_verified_slots=checked, state_copy_step=max(copy_steps))


def _is_contested(attempts: Sequence[AuditAttempt], voters: Sequence[str]) -> bool:
    """Return whether a slot's digests differ, or it was skipped and not all voters tried it."""
    was_skipped = any(attempt.left_out for attempt in attempts)
    workers = {attempt.worker for attempt in attempts}
    if was_skipped and not workers.issuperset(voters):
        return True
    return len({(attempt.batch_digest, attempt.gradient) for attempt in attempts}) > 1


def _judge(slot: int, attempts: Sequence[AuditAttempt], voters: Sequence[str]) -> AuditVerdict:
    """Determine why the attempts of a slot differ, after all voters have repeated it."""
    failed = {attempt.worker for attempt in attempts if attempt.left_out}
    if failed and not failed.issuperset(voters):
        return _blame(Cause.SKIPPED, slot, failed, voters)

    batches = _by_worker(attempts, lambda attempt: attempt.batch_digest)
    if any(len(group) > 1 for group in batches.values()):
        return AuditVerdict(Cause.NONDETERMINISTIC, slot, reporter=voters[0], in_batch=True)
    digests = {worker: next(iter(group)) for worker, group in batches.items()}
    if len(set(digests.values())) > 1:
        return _find_different_data(slot, digests, attempts, voters)
    return _find_faulty_workers(slot, attempts, voters)


def _find_different_data(
    slot: int, digests: dict[str, int], attempts: Sequence[AuditAttempt], voters: Sequence[str]
) -> AuditVerdict:
    """Identify the workers whose data differs. Any dataset is acceptable if all workers use it."""
    correct_digest = _majority(digests, voters, attempts)
    if correct_digest is None:
        correct_digest = digests[_first_verified_voter(attempts, voters)]
    wrong = [worker for worker in voters if digests[worker] != correct_digest]
    return _blame(Cause.DIFFERENT_DATA, slot, wrong, voters)


def _first_verified_voter(attempts: Iterable[AuditAttempt], voters: Sequence[str]) -> str:
    """Return the first verified voter, or else the first voter."""
    unverified = {attempt.worker for attempt in attempts if attempt.is_unverified}
    return next((worker for worker in voters if worker not in unverified), voters[0])


def _find_faulty_workers(
    slot: int, attempts: Sequence[AuditAttempt], voters: Sequence[str]
) -> AuditVerdict:
    """Identify the faulty workers when the same micro-batch has produced different gradients.

    A worker whose gradient varies between attempts is excluded from the vote. Without a majority,
    unverified workers are considered faulty.
    """
    gradients = _by_worker(attempts, lambda attempt: attempt.gradient)
    stable = {worker: next(iter(group)) for worker, group in gradients.items() if len(group) == 1}
    correct_digest = _majority(stable, voters, attempts)
    if correct_digest is not None:
        wrong = [worker for worker in voters if stable.get(worker) != correct_digest]
        return _blame(Cause.FAULTY_WORKER, slot, wrong, voters)
    if len(stable) < len(gradients):
        return AuditVerdict(Cause.NONDETERMINISTIC, slot, reporter=voters[0])

    unverified = {attempt.worker for attempt in attempts if attempt.is_unverified}
    if 0 < len(unverified) < len(gradients):
        return _blame(Cause.FAULTY_WORKER, slot, unverified, voters)
    return AuditVerdict(Cause.NO_MAJORITY, slot, tuple(voters))


def _blame(cause: Cause, slot: int, wrong: Collection[str], voters: Sequence[str]) -> AuditVerdict:
    """Return a verdict against some voters, which the first of the remaining voters reports."""
    faulty = tuple(worker for worker in voters if worker in wrong)
    correct = [worker for worker in voters if worker not in wrong]
    return AuditVerdict(
        cause, slot, wrong=faulty, reporter=correct[0], in_batch=cause == Cause.DIFFERENT_DATA
    )


def _by_worker(
    attempts: Sequence[AuditAttempt], digest_of: Callable[[AuditAttempt], int]
) -> dict[str, set[int]]:
    digests: dict[str, set[int]] = collections.defaultdict(set)
    for attempt in attempts:
        digests[attempt.worker].add(digest_of(attempt))
    return digests


def _majority(
    digests: dict[str, int], voters: Collection[str], attempts: Iterable[AuditAttempt]
) -> int | None:
    """Return the digest that more than half of the voters have computed, if any.

    Unverified workers alone cannot outvote verified workers, because they may all lack the same
    untracked state.
    """
    if not digests:
        return None
    winner, count = collections.Counter(digests.values()).most_common(1)[0]
    if 2 * count <= len(voters):
        return None

    verified = {attempt.worker for attempt in attempts if not attempt.is_unverified}
    verified_digests = {digest for worker, digest in digests.items() if worker in verified}
    if verified_digests and winner not in verified_digests:
        return None
    return winner
