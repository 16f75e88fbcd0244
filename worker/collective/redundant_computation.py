"""Detects silent data corruption by computing some slots on two workers. All functions are pure.

A step is audited at the start of a run and after a worker has joined, then at growing intervals, and also once in
`INTERVAL` steps. In an audited step, each worker also computes one slot of another worker. Both report an `Attempt` in
the control message of that step, so the comparison precedes the commit. If the attempts differ, the step is not
committed. All workers then compute the contested slot `ATTEMPTS` times, and `evaluate` finds the cause.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Literal

import xxhash

from reknit.events import Range
from reknit.runtime.large_buffers import Buffer

from .flat_layout import Shape

INITIAL_STEPS = 2
"""The number of consecutive steps that are audited at the start of a run and after a worker has joined."""
INTERVAL = 150
"""The steps between regular audits. A worker with one slot per step spends 1/150 of its time on them."""
ATTEMPTS = 3
"""How often each worker computes a contested slot. Two attempts of a random computation can be equal by chance."""

ORDER = -2
"""A pseudo slot whose attempts compare the order of an epoch's samples, as drawn by a custom sampler."""

Cause = Literal["", "contested", "chance", "data", "machine", "unknown", "left out"]
"""The outcome of an audit.

* "": All attempts agree.
* "contested": The attempts differ, and more are needed to find the cause.
* "left out": A script has caught an error and skipped a slot that other workers can compute.
* "chance": The slot is not deterministic on any worker.
* "data": The workers have different samples.
* "machine": Some workers compute a different gradient from the same samples.
* "unknown": The gradients differ, and it is impossible to tell which one is correct.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class Check:
    """A slot that both its owner and a checker compute. A worker that owns all slots checks itself."""

    slot: int
    owner: str
    checker: str


@dataclasses.dataclass(frozen=True, slots=True)
class Attempt:
    """The digests from one computation of a slot. The field names are part of the wire format."""

    slot: int
    worker: str
    batch: int  # The digest of the micro-batch as it was fetched, or 0 if it has none.
    gradient: int  # The digest of the gradient.
    left_out: bool = False  # The script has caught an error and produced no gradient.
    new: bool = False  # The worker has received its state, and none of its slots was compared since.


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """The outcome of an audit. The field names are part of the wire format."""

    cause: Cause = ""
    slot: int = -1  # The contested slot, or -1.
    wrong: tuple[str, ...] = ()  # The workers whose slots must not be used.
    right: str = ""  # A correct worker, if one is known. It reports the verdict.
    in_batch: bool = False  # The micro-batches already differ before the script receives them.
    checked: int = 0  # The number of slots on which several workers agree.

    @property
    def commits(self) -> bool:
        """Whether the step may be committed."""
        return self.cause in ("", "chance")


AGREED = Verdict()
"""The verdict of a step in which nothing was compared."""


def gradient_digest(shape: Shape, buffer: Buffer) -> int:
    """Return a nonzero digest of the gradients in a slot's flat buffer, without module buffers and counters."""
    hasher = xxhash.xxh3_64()
    for section in shape.sections:
        hasher.update(buffer[section.start : section.start + section.gradients].data)
    return hasher.intdigest() or 1


def due(step: int, start_step: int = 0) -> bool:
    """Return whether a step is audited. `start_step` is the first step of the worker that has joined last.

    The intervals double after the initial steps, because untracked state in a script diverges gradually.
    """
    elapsed = step - start_step
    return 0 <= elapsed < INITIAL_STEPS or (elapsed > 0 and elapsed.bit_count() == 1) or step % INTERVAL == 0


def checks(step: int, owners: Sequence[Range], used: int, start_step: int = 0) -> tuple[Check, ...]:
    """Assign one slot of another worker to each worker, in rotation. The first `used` slots contain samples."""
    if not due(step, start_step):
        return ()
    turn = step % INTERVAL + step // INTERVAL
    busy = [(r.worker, r.first, min(r.end, used)) for r in owners if r.first < min(r.end, used)]
    distance = 1 + turn % (len(busy) - 1) if len(busy) > 1 else 0
    found = []
    for place, (checker, _, _) in enumerate(busy):
        owner, first, end = busy[(place + distance) % len(busy)]
        found.append(Check(first + turn % (end - first), owner, checker))
    return tuple(found)


def evaluate(attempts: Iterable[Attempt], voters: Sequence[str]) -> Verdict:
    """Compare the attempts. `voters` are the workers with slots, in ring order. The first one's data breaks a tie."""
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
            _majority(orders, reported, drawn) or orders[_first_established(drawn, reported)],
            reported,
            in_batch=True,
        )
    contested = [slot for slot, group in sorted(by_slot.items()) if _is_contested(group, voters)]
    if not contested:
        return Verdict(checked=sum(len({t.worker for t in group}) > 1 for group in by_slot.values()))
    # Prefer a slot for which all voters have made enough attempts.
    counts = {slot: collections.Counter(t.worker for t in by_slot[slot]) for slot in contested}
    complete = [slot for slot in contested if all(counts[slot][worker] >= ATTEMPTS for worker in voters)]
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
        return Verdict("left out", slot, wrong, next(worker for worker in voters if worker not in failed))
    batches = _by_worker(attempts, lambda t: t.batch)
    if any(len(group) > 1 for group in batches.values()):
        return Verdict("chance", slot, right=voters[0], in_batch=True)
    digests = {worker: next(iter(group)) for worker, group in batches.items()}
    if len(set(digests.values())) > 1:
        # Any dataset is acceptable, but all workers must use the same one.
        right = _majority(digests, voters, attempts) or digests[_first_established(attempts, voters)]
        return _outvote("data", slot, digests, right, voters, in_batch=True)
    return _judge_gradients(slot, attempts, voters)


def _first_established(attempts: Iterable[Attempt], voters: Sequence[str]) -> str:
    """Return the first voter that has not joined recently. The run has trained on that worker's data."""
    new = {t.worker for t in attempts if t.new}
    return next((worker for worker in voters if worker not in new), voters[0])


def _judge_gradients(slot: int, attempts: Sequence[Attempt], voters: Sequence[str]) -> Verdict:
    """Find the faulty workers, given that all had the same micro-batch.

    A worker whose gradient varies between attempts has no vote. Without a majority, a joining worker that has never
    agreed with another worker is considered faulty.
    """
    gradients = _by_worker(attempts, lambda t: t.gradient)
    stable = {worker: next(iter(group)) for worker, group in gradients.items() if len(group) == 1}
    right = _majority(stable, voters, attempts)
    if right:
        return _outvote("machine", slot, {w: stable.get(w, 0) for w in gradients}, right, voters)
    if len(stable) < len(gradients):
        return Verdict("chance", slot, right=voters[0])
    new = {t.worker for t in attempts if t.new}
    return _evict(slot, new, voters) if 0 < len(new) < len(gradients) else Verdict("unknown", slot, tuple(voters))


def _evict(slot: int, wrong: Collection[str], voters: Sequence[str]) -> Verdict:
    right = next(worker for worker in voters if worker not in wrong)
    return Verdict("machine", slot, tuple(worker for worker in voters if worker in wrong), right)


def _by_worker(attempts: Sequence[Attempt], what: Callable[[Attempt], int]) -> dict[str, set[int]]:
    found: dict[str, set[int]] = collections.defaultdict(set)
    for attempt in attempts:
        found[attempt.worker].add(what(attempt))
    return found


def _majority(digests: dict[str, int], voters: Collection[str], attempts: Iterable[Attempt]) -> int:
    """Return the digest that more than half of the voters have, or 0 if there is none.

    Joining workers alone cannot outvote the workers that have trained so far, because they may all lack the same
    untracked state.
    """
    most, count = max(collections.Counter(digests.values()).items(), key=lambda item: item[1], default=(0, 0))
    established = {digests[t.worker] for t in attempts if not t.new and t.worker in digests}
    return most if 2 * count > len(voters) and (most in established or not established) else 0


def _outvote(
    cause: Cause, slot: int, digests: dict[str, int], right: int, voters: Sequence[str], *, in_batch: bool = False
) -> Verdict:
    wrong = tuple(worker for worker in voters if digests[worker] != right)
    return Verdict(cause, slot, wrong, next(w for w in voters if digests[w] == right), in_batch)


HINT = "run it with a third worker, which tells whose fault it is; the run goes back to its last checkpoint"
_SHOWN = 8
_GRADIENT_HINT = (
    "Check whether the script depends on untracked state (pass it to ring.track), a file, the time, an environment "
    "variable or ring.id. If it does not, test the processor and memory of that machine"
)


def describe(
    verdict: Verdict, step: int, samples: Sequence[int], generators: Sequence[str] = (), *, compared: int = -1
) -> str:
    """Describe the outcome of an audit for the user.

    Args:
        generators: The names of the script's own random number generators.
        compared: The latest earlier step in which slots were compared, or -1.
    """
    ids = ", ".join(map(str, samples[:_SHOWN])) + (", …" if len(samples) > _SHOWN else "")
    slot = f"slot {verdict.slot} of step {step} (samples {ids})"
    wrong = ", ".join(verdict.wrong)
    if verdict.slot == ORDER:
        return (
            f"the sampler of {wrong} gives the samples of this epoch (step {step}) in another order than that of "
            f"{verdict.right}. Does it draw from something that is not the same everywhere: the time, a process's "
            "number, hash() or a set, state that is not tracked?"
        )
    if verdict.cause == "data":
        return (
            f"the data or labels of {wrong} differ from those of {verdict.right}: {slot} holds other content there. "
            "Check for different files or file order, an unseeded split (see --seed), and values from hash() or a set."
            + _unverified_steps(verdict, step, compared)
        )
    if verdict.cause == "machine":
        return (
            f"{wrong} computes another gradient than {verdict.right} from the same weights and micro-batch: {slot}. "
            + _GRADIENT_HINT
            + _unverified_steps(verdict, step, compared)
        )
    if verdict.cause == "left out":
        return f"{wrong} leaves out a micro-batch that {verdict.right} computes, {slot}: its script has caught an error"
    if verdict.cause == "unknown":
        return (
            f"{wrong} compute different gradients from the same weights and micro-batch, {slot}; "
            "nothing tells whose is right"
        )
    what = "micro-batches are" if verdict.in_batch else "gradients are"
    kept = f": {', '.join(generators[:3])}" if generators else ""
    return (
        f"{what} not reproducible: {slot} is another one each time it is computed. Something in the script draws "
        f"random numbers, or keeps a state, of its own{kept}; make it anew for each sample or micro-batch, from the "
        "slot's seed: numpy.random.default_rng(torch.initial_seed())"
    )


def _unverified_steps(verdict: Verdict, step: int, compared: int) -> str:
    """Name the committed steps that may already have been wrong."""
    if step - compared < 2:
        return ""
    return f". What {', '.join(verdict.wrong)} computed in steps {compared + 1} to {step - 1} was compared by nobody"
