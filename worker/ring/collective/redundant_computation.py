"""Pure functions that detect silent data corruption by computing some micro-batches on two workers.

This check (an *audit*) runs at the start of a run and after a worker joins, then at increasing
intervals, and also once every `INTERVAL` steps. In an audited step, each worker recomputes one
micro-batch of another worker. Both workers report their digests (an `Attempt`) in the step's
control message, so the comparison happens before the step is committed. If the digests differ, the
step is not committed. All workers then compute that micro-batch `ATTEMPTS` times, and `evaluate`
determines the cause.

A joining worker performs its first checks while it catches up, so that they do not delay the ring.
The member that has copied its state publishes the digests of one of its micro-batches (a
*reference*) in these steps. If the joining worker reproduces them and misses no check before its
first slot, the intervals count from the copy. Otherwise they count from its first slot.

Gradients are only required to match if the workers' kernels are deterministic. Otherwise a step
with different gradients is committed, and the check only enforces that the workers have the same
data and skip the same micro-batches.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Literal

from reknit.events import Range

INITIAL_STEPS = 2
"""The number of consecutive steps with redundant computation at the start of a run and after a
worker joins.
"""
INTERVAL = 150
"""The number of steps between regular checks, in which each worker recomputes one micro-batch of a
peer.
"""
REFERENCE_STEPS = 8
"""The number of steps after a copy of the state in which checks that are due get a reference."""
ATTEMPTS = 3
"""How often each worker recomputes a micro-batch after a mismatch.

Two random results can be equal by chance.
"""

ORDER = -2
"""A special slot index under which the workers compare the sample order that a custom sampler has
drawn.
"""
NO_GRADIENT = -1
"""The gradient digest of a micro-batch in which no parameter has received a gradient."""

Cause = Literal["", "contested", "chance", "kernels", "data", "machine", "unknown", "left out"]
"""The outcome of computing the same micro-batch slot several times and comparing the results.

* "": All attempts agree.
* "contested": The attempts differ, and more are needed to find the cause.
* "left out": A script has caught an error and skipped a slot that other workers can compute.
* "chance": The slot is not deterministic on any worker.
* "kernels": Only the values of the gradients differ, and the workers' kernels do not guarantee
  identical values.
* "data": The workers have different samples.
* "machine": Some workers compute a different gradient from the same samples.
* "unknown": The gradients differ, and it is impossible to tell which one is correct.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class Check:
    """A micro-batch that both its owner and a second worker compute.

    A single worker computes it twice.
    """

    slot: int
    owner: str
    checker: str


@dataclasses.dataclass(frozen=True, slots=True)
class Attempt:
    """The digests from one computation of a micro-batch.

    The field names are part of the wire format.
    """

    slot: int
    worker: str
    batch: int  # The digest of the micro-batch as it was fetched, or 0 if it has none.
    gradient: int  # The digest of the gradient, or `NO_GRADIENT`.
    left_out: bool = False  # The script has caught an error and produced no gradient.
    # The worker has received its state, and none of its slots was compared since.
    new: bool = False
    # The step of the copy that a reference follows, or whose references a new worker has
    # reproduced.
    since: int = -1


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """The outcome of comparing redundantly computed micro-batches.

    The field names are part of the wire format.
    """

    cause: Cause = ""
    slot: int = -1  # The contested slot, or -1.
    wrong: tuple[str, ...] = ()  # The workers whose slots must not be used.
    right: str = ""  # A correct worker, if one is known. It reports the verdict.
    in_batch: bool = False  # The micro-batches already differ before the script receives them.
    # The number of slots that several workers have computed, and that have passed the comparison.
    checked: int = 0
    since: int = -1  # The latest `Attempt.since` of the new workers, or -1 if one of them has none.

    @property
    def commits(self) -> bool:
        """Whether the comparison of redundantly computed micro-batches allows the step to be committed."""
        return self.cause in ("", "chance", "kernels")


AGREED = Verdict()
"""The verdict of a step in which no micro-batch was computed redundantly."""


def is_audit_due(step: int, start_step: int = 0) -> bool:
    """Return whether a step includes redundant computation.

    `start_step` is the first step of the worker that joined most recently. The interval between
    checks doubles after the initial steps, because differences in a script's untracked state can
    take many steps to appear.
    """
    elapsed = step - start_step
    return (
        0 <= elapsed < INITIAL_STEPS
        or (elapsed > 0 and elapsed.bit_count() == 1)
        or step % INTERVAL == 0
    )


def select_checks(
    step: int, owners: Sequence[Range], used: int, start_step: int = 0
) -> tuple[Check, ...]:
    """Choose, in rotation, the micro-batch of a peer that each worker recomputes for verification in a step."""
    if not is_audit_due(step, start_step):
        return ()
    turn = step % INTERVAL + step // INTERVAL
    busy = [(r.worker, r.first, min(r.end, used)) for r in owners if r.first < min(r.end, used)]
    distance = 1 + turn % (len(busy) - 1) if len(busy) > 1 else 0
    found = []
    for place, (checker, _, _) in enumerate(busy):
        owner, first, end = busy[(place + distance) % len(busy)]
        found.append(Check(first + turn % (end - first), owner, checker))
    return tuple(found)


def evaluate(
    attempts: Sequence[Attempt], voters: Sequence[str], *, exact_gradients: bool = True
) -> Verdict:
    """Compare the digests of redundantly computed micro-batches, and identify any faulty workers.

    Args:
        voters: The workers that computed micro-batches, in ring order. If they have different data
            and there is no majority, the first one that has not joined recently is considered
            correct.
        exact_gradients: Whether healthy workers always compute bitwise identical gradients. If they
            do not, the values of the gradients are no evidence against any worker. A missing
            gradient still is.
    """
    if exact_gradients:
        return _compare(attempts, voters)
    without_values = (
        t if t.gradient == NO_GRADIENT else dataclasses.replace(t, gradient=1) for t in attempts
    )
    verdict = _compare(without_values, voters)
    digests_per_slot = collections.Counter(
        slot for slot, _ in {(t.slot, t.gradient) for t in attempts}
    )
    differing = [slot for slot, count in digests_per_slot.items() if count > 1]
    if verdict.cause or not differing:
        return verdict
    return Verdict("kernels", min(differing), right=voters[0], checked=verdict.checked)


def _compare(attempts: Iterable[Attempt], voters: Sequence[str]) -> Verdict:
    by_slot: dict[int, list[Attempt]] = collections.defaultdict(list)
    for attempt in attempts:
        by_slot[attempt.slot].append(attempt)
    if not by_slot:
        return AGREED
    drawn = by_slot.pop(ORDER, [])
    orders = {attempt.worker: attempt.batch for attempt in drawn}
    if len(set(orders.values())) > 1:
        reported = [worker for worker in voters if worker in orders]
        return _outvote(
            "data",
            ORDER,
            orders,
            _majority(orders, reported, drawn) or orders[_find_reference_worker(drawn, reported)],
            reported,
            in_batch=True,
        )
    contested = [slot for slot, group in sorted(by_slot.items()) if _is_contested(group, voters)]
    if not contested:
        checked = sum(len({t.worker for t in group}) > 1 for group in by_slot.values())
        starts = [t.since for group in by_slot.values() for t in group if t.new]
        return Verdict(checked=checked, since=max(starts) if starts and min(starts) >= 0 else -1)
    # Prefer a slot for which all voters have made enough attempts.
    counts = {slot: collections.Counter(t.worker for t in by_slot[slot]) for slot in contested}
    complete = [
        slot for slot in contested if all(counts[slot][worker] >= ATTEMPTS for worker in voters)
    ]
    if not complete:
        return Verdict("contested", contested[0])
    return _judge(complete[0], by_slot[complete[0]], voters)


def _is_contested(attempts: Sequence[Attempt], voters: Sequence[str]) -> bool:
    if any(t.left_out for t in attempts) and not {t.worker for t in attempts} >= set(voters):
        return True
    return len({(t.batch, t.gradient) for t in attempts}) > 1


def _judge(slot: int, attempts: Sequence[Attempt], voters: Sequence[str]) -> Verdict:
    failed = {t.worker for t in attempts if t.left_out}
    if failed and not failed >= set(voters):
        wrong = tuple(worker for worker in voters if worker in failed)
        return Verdict(
            "left out", slot, wrong, next(worker for worker in voters if worker not in failed)
        )
    batches = _by_worker(attempts, lambda t: t.batch)
    if any(len(group) > 1 for group in batches.values()):
        return Verdict("chance", slot, right=voters[0], in_batch=True)
    digests = {worker: next(iter(group)) for worker, group in batches.items()}
    if len(set(digests.values())) > 1:
        # Any dataset is acceptable, but all workers must use the same one.
        right = (
            _majority(digests, voters, attempts)
            or digests[_find_reference_worker(attempts, voters)]
        )
        return _outvote("data", slot, digests, right, voters, in_batch=True)
    return _find_faulty_workers(slot, attempts, voters)


def _find_reference_worker(attempts: Iterable[Attempt], voters: Sequence[str]) -> str:
    """Return the first of `voters` that has not joined recently, whose data therefore serves as the reference."""
    new = {t.worker for t in attempts if t.new}
    return next((worker for worker in voters if worker not in new), voters[0])


def _find_faulty_workers(slot: int, attempts: Sequence[Attempt], voters: Sequence[str]) -> Verdict:
    """Identify the faulty workers when the same micro-batch has produced different gradients.

    A worker whose gradient varies between attempts is excluded from the vote. Without a majority, a
    joining worker whose results have never matched those of another worker is considered faulty.
    """
    gradients = _by_worker(attempts, lambda t: t.gradient)
    stable = {worker: next(iter(group)) for worker, group in gradients.items() if len(group) == 1}
    right = _majority(stable, voters, attempts)
    if right:
        return _outvote("machine", slot, {w: stable.get(w, 0) for w in gradients}, right, voters)
    if len(stable) < len(gradients):
        return Verdict("chance", slot, right=voters[0])
    new = {t.worker for t in attempts if t.new}
    return (
        _evict(slot, new, voters)
        if 0 < len(new) < len(gradients)
        else Verdict("unknown", slot, tuple(voters))
    )


def _evict(slot: int, wrong: Collection[str], voters: Sequence[str]) -> Verdict:
    right = next(worker for worker in voters if worker not in wrong)
    return Verdict("machine", slot, tuple(worker for worker in voters if worker in wrong), right)


def _by_worker(attempts: Sequence[Attempt], what: Callable[[Attempt], int]) -> dict[str, set[int]]:
    found: dict[str, set[int]] = collections.defaultdict(set)
    for attempt in attempts:
        found[attempt.worker].add(what(attempt))
    return found


def _majority(digests: dict[str, int], voters: Collection[str], attempts: Iterable[Attempt]) -> int:
    """Return the digest that more than half of the voting workers have computed, or 0 if there is none.

    Joining workers alone cannot outvote the workers that have trained so far, because they may all
    lack the same untracked state.
    """
    most, count = max(
        collections.Counter(digests.values()).items(), key=lambda item: item[1], default=(0, 0)
    )
    established = {digests[t.worker] for t in attempts if not t.new and t.worker in digests}
    return most if 2 * count > len(voters) and (most in established or not established) else 0


def _outvote(
    cause: Cause,
    slot: int,
    digests: dict[str, int],
    right: int,
    voters: Sequence[str],
    *,
    in_batch: bool = False,
) -> Verdict:
    wrong = tuple(worker for worker in voters if digests[worker] != right)
    return Verdict(cause, slot, wrong, next(w for w in voters if digests[w] == right), in_batch)


HINT = (
    "use at least three workers so that a majority can identify the faulty one; the run resumes "
    "from its latest checkpoint"
)
_SHOWN = 8
_GRADIENT_HINT = (
    "Check whether the script depends on untracked state (declare it in State), a file, the "
    "time, an environment variable or ring.id. If it does not, test the CPU and memory of that "
    "machine"
)
_KERNELS_HINT = (
    "This is expected with nondeterministic kernels or different hardware. Training continues, "
    "but faulty gradients cannot be detected. For bitwise reproducible results, call "
    "torch.use_deterministic_algorithms(True) and set torch.backends.cudnn.benchmark = False "
    "before the training loop, and do not use --numerics relaxed"
)


def describe(verdict: Verdict, step: int, samples: Sequence[int], *, compared: int = -1) -> str:
    """Return a message for the user that explains why redundant computations of a micro-batch differed.

    Args:
        compared: The latest earlier step in which slots were compared, or -1.
    """
    ids = ", ".join(map(str, samples[:_SHOWN])) + (", …" if len(samples) > _SHOWN else "")
    slot = f"slot {verdict.slot} of step {step} (samples {ids})"
    wrong = ", ".join(verdict.wrong)
    if verdict.slot == ORDER:
        return (
            f"the sampler of {wrong} yields the samples of this epoch (step {step}) in a "
            f"different order than the sampler of {verdict.right}. Check whether it depends on "
            "the time, a process ID, hash(), the order of a set, or untracked state."
        )
    if verdict.cause == "data":
        return (
            f"the data or labels of {wrong} differ from those of {verdict.right} in {slot}. Check "
            "for different files or file order, an unseeded split (see --seed), and values from "
            "hash() or a set" + _unverified_steps(verdict, step, compared)
        )
    if verdict.cause == "machine":
        return (
            f"{wrong} computes a different gradient than {verdict.right} from the same weights "
            f"and data in {slot}. " + _GRADIENT_HINT + _unverified_steps(verdict, step, compared)
        )
    if verdict.cause == "left out":
        return (
            f"{wrong} skipped a micro-batch that {verdict.right} computed, {slot}, because its "
            "script caught an exception"
        )
    if verdict.cause == "unknown":
        return (
            f"{wrong} compute different gradients from the same weights and data in {slot}, and "
            "no majority shows which is correct"
        )
    return _describe_nondeterminism(verdict, slot)


def _describe_nondeterminism(verdict: Verdict, slot: str) -> str:
    """Return the message for a difference that no worker is at fault for."""
    if verdict.cause == "kernels":
        return f"the same weights and data gave different gradients in {slot}. {_KERNELS_HINT}"
    in_batch = verdict.in_batch
    what = "micro-batches are" if in_batch else "gradients are"
    kernels = (
        ""
        if in_batch
        else ". If the script does neither, one of its operations has a nondeterministic kernel"
    )
    return (
        f"{what} not reproducible: {slot} differs each time it is computed. The script uses its "
        "own random generator or keeps its own state. Create the generator for each sample or "
        "micro-batch from the slot's seed: "
        f"numpy.random.default_rng(torch.initial_seed()){kernels}"
    )


def _unverified_steps(verdict: Verdict, step: int, compared: int) -> str:
    """Return a sentence that lists the committed steps in which a faulty worker's gradients were not verified."""
    if step - compared < 2:
        return ""
    return (
        f". The gradients that {', '.join(verdict.wrong)} computed in steps {compared + 1} to "
        f"{step - 1} were not verified"
    )
