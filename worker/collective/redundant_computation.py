"""Workers check each other: who computes whose slot once more, and what it means if they differ; pure.

In the first steps of a run, and after somebody has joined, then at growing distances, and in one step of `EVERY`, each
worker computes one slot of another worker too. Both tell what they had (`Try`) in the control piece of that very step,
so nothing is committed before it was compared.
If two differ, the step is not committed: all workers compute the slot in question until each has `TRIES` of it, and
`weigh` tells from those whose fault it is.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Literal

import xxhash

from reknit.events import Range
from reknit.runtime.large_buffers import Buffer

from .pieces import Shape

FIRST = 2
"""All of a run's first so many steps are audited, and a newcomer's."""
EVERY = 150
"""Steps from one audit to the next: a worker with one slot a step spends 1 in 150 of its time on it."""
TRIES = 3
"""How often each worker computes a slot that is contested: by chance alone two tries may be equal."""

ORDER = -2
"""In place of a slot: the order of an epoch's samples is compared, which a sampler of the script's has drawn."""

Cause = Literal["", "contested", "chance", "data", "machine", "unknown", "left out"]
"""contested: not known yet; left out: a script has caught an error, and gone on without a slot that others compute;
chance: the slot is not reproducible, wherever it is computed; data: samples differ;
machine: from equal samples another gradient; unknown: likewise, and nothing tells whose is right."""


@dataclasses.dataclass(frozen=True, slots=True)
class Check:
    """One slot that is computed by its owner and by another worker (by the owner itself if there is no other)."""

    slot: int
    owner: str
    checker: str


@dataclasses.dataclass(frozen=True, slots=True)
class Try:
    """What one worker had when it computed a slot once."""

    slot: int  # which
    worker: str  # who
    batch: int  # digest of the micro-batch as it was fetched; 0: it cannot be digested
    gradient: int  # digest of the gradient
    left_out: bool = False  # nothing came of it, since the script has caught an error: is it the others' too?
    new: bool = False  # its state came from a peer, and no slot of it was compared since


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """What an audit found."""

    cause: Cause = ""  # empty: all agree
    slot: int = -1  # the slot in question, -1 for none
    wrong: tuple[str, ...] = ()  # workers whose slots must not be used
    right: str = ""  # who speaks for the others: one that is right, if that is known
    in_batch: bool = False  # what differs is in the micro-batch already, before the script has touched it
    checked: int = 0  # slots that more than one worker has computed, and that were equal

    @property
    def commits(self) -> bool:
        """True if the step may be committed."""
        return self.cause in ("", "chance")


AGREED = Verdict()
"""Of a step in which nothing was compared."""


def gradient_digest(shape: Shape, buffer: Buffer) -> int:
    """Return a nonzero digest of the gradients in a slot's flat buffer, without module buffers and counters."""
    hasher = xxhash.xxh3_64()
    for section in shape.sections:
        hasher.update(buffer[section.start : section.start + section.gradients].data)
    return hasher.intdigest() or 1


def due(step: int, began: int = 0) -> bool:
    """True if slots of this step are computed twice.

    After the first steps at growing distances: what a script keeps for itself begins to differ with time.

    Args:
        step: the step.
        began: first step of the run, or of the worker that has come last.
    """
    since_begin = step - began
    return 0 <= since_begin < FIRST or (since_begin > 0 and since_begin.bit_count() == 1) or step % EVERY == 0


def checks(step: int, owners: Sequence[Range], used: int, began: int = 0) -> tuple[Check, ...]:
    """Return who checks whom in a step, of which so many slots are used: each worker one slot of another, in turn."""
    if not due(step, began):
        return ()
    turn = step % EVERY + step // EVERY
    busy = [(r.worker, r.first, min(r.end, used)) for r in owners if r.first < min(r.end, used)]
    distance = 1 + turn % (len(busy) - 1) if len(busy) > 1 else 0
    found = []
    for place, (checker, _, _) in enumerate(busy):
        owner, first, end = busy[(place + distance) % len(busy)]
        found.append(Check(first + turn % (end - first), owner, checker))
    return tuple(found)


def weigh(tries: Iterable[Try], jury: Sequence[str]) -> Verdict:
    """Decide from what was computed; `jury`: who computes, in ring order; in doubt the first one's data count."""
    by_slot: dict[int, list[Try]] = collections.defaultdict(list)
    for one in tries:
        by_slot[one.slot].append(one)
    if not by_slot:
        return AGREED
    drawn = by_slot.pop(ORDER, [])
    orders = {one.worker: one.batch for one in drawn}
    if len(set(orders.values())) > 1:
        told = [worker for worker in jury if worker in orders]
        return _blame(
            "data", ORDER, orders, _most(orders, told, drawn) or orders[_elder(drawn, told)], told, in_batch=True
        )
    contested = [slot for slot, had in sorted(by_slot.items()) if _is_contested(had, jury)]
    if not contested:
        return Verdict(checked=sum(len({t.worker for t in had}) > 1 for had in by_slot.values()))
    # the one that all have computed by now, if there is one
    counts = {slot: collections.Counter(t.worker for t in by_slot[slot]) for slot in contested}
    heard = [slot for slot in contested if all(counts[slot][worker] >= TRIES for worker in jury)]
    if not heard:
        return Verdict("contested", contested[0])
    return _judge(heard[0], by_slot[heard[0]], jury)


def _is_contested(tries: Sequence[Try], jury: Sequence[str]) -> bool:
    if any(t.left_out for t in tries) and not {t.worker for t in tries} >= set(jury):
        return True
    return len({(t.batch, t.gradient) for t in tries}) > 1


def _judge(slot: int, tries: Sequence[Try], jury: Sequence[str]) -> Verdict:
    failed = {t.worker for t in tries if t.left_out}
    if failed and not failed >= set(jury):
        wrong = tuple(worker for worker in jury if worker in failed)
        return Verdict("left out", slot, wrong, next(worker for worker in jury if worker not in failed))
    batches = _each(tries, lambda t: t.batch)
    if any(len(had) > 1 for had in batches.values()):
        return Verdict("chance", slot, right=jury[0], in_batch=True)
    said = {worker: next(iter(had)) for worker, had in batches.items()}
    if len(set(said.values())) > 1:
        # one set of data is as good as another, but there must be one: most have it, else the first that trained by it
        right = _most(said, jury, tries) or said[_elder(tries, jury)]
        return _blame("data", slot, said, right, jury, in_batch=True)
    return _judge_gradients(slot, tries, jury)


def _elder(tries: Iterable[Try], jury: Sequence[str]) -> str:
    """The first that has not come later: the run has trained by what it has."""
    new = {t.worker for t in tries if t.new}
    return next((worker for worker in jury if worker not in new), jury[0])


def _judge_gradients(slot: int, tries: Sequence[Try], jury: Sequence[str]) -> Verdict:
    """All had the same micro-batch; who has another gradient each time says nothing of what is right.

    Of two that differ, who has come later and never agreed with anybody is wrong: the run is what the other one has.
    """
    gradients = _each(tries, lambda t: t.gradient)
    steady = {worker: next(iter(had)) for worker, had in gradients.items() if len(had) == 1}
    right = _most(steady, jury, tries)
    if right:
        return _blame("machine", slot, {w: steady.get(w, 0) for w in gradients}, right, jury)
    if len(steady) < len(gradients):
        return Verdict("chance", slot, right=jury[0])
    new = {t.worker for t in tries if t.new}
    return _put_out(slot, new, jury) if 0 < len(new) < len(gradients) else Verdict("unknown", slot, tuple(jury))


def _put_out(slot: int, wrong: Collection[str], jury: Sequence[str]) -> Verdict:
    right = next(worker for worker in jury if worker not in wrong)
    return Verdict("machine", slot, tuple(worker for worker in jury if worker in wrong), right)


def _each(tries: Sequence[Try], what: Callable[[Try], int]) -> dict[str, set[int]]:
    found: dict[str, set[int]] = collections.defaultdict(set)
    for one in tries:
        found[one.worker].add(what(one))
    return found


def _most(said: dict[str, int], jury: Collection[str], tries: Iterable[Try]) -> int:
    """Return the digest that more than half of the jury have, or 0 if there is none.

    Joining workers alone cannot outvote the workers that have trained so far, because they may all lack the same
    untracked state.
    """
    most, count = max(collections.Counter(said.values()).items(), key=lambda item: item[1], default=(0, 0))
    established = {said[t.worker] for t in tries if not t.new and t.worker in said}
    return most if 2 * count > len(jury) and (most in established or not established) else 0


def _blame(
    cause: Cause, slot: int, said: dict[str, int], right: int, jury: Sequence[str], *, in_batch: bool = False
) -> Verdict:
    wrong = tuple(worker for worker in jury if said[worker] != right)
    return Verdict(cause, slot, wrong, next(w for w in jury if said[w] == right), in_batch)


HINT = "run it with a third worker, which tells whose fault it is; the run goes back to its last checkpoint"
_SHOWN = 8
_GRADIENT_HINT = (
    "Check whether the script depends on untracked state (pass it to ring.track), a file, the time, an environment "
    "variable or ring.id. If it does not, test the processor and memory of that machine"
)


def words(
    verdict: Verdict, step: int, samples: Sequence[int], generators: Sequence[str] = (), *, compared: int = -1
) -> str:
    """Say what an audit found.

    `generators`: random generators that the script keeps for itself, in words; `compared`: the newest step before it of
    which slots were compared, -1 for none.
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
            + _committed(verdict, step, compared)
        )
    if verdict.cause == "machine":
        return (
            f"{wrong} computes another gradient than {verdict.right} from the same weights and micro-batch: {slot}. "
            + _GRADIENT_HINT
            + _committed(verdict, step, compared)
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


def _committed(verdict: Verdict, step: int, compared: int) -> str:
    """What may have been wrong before it was found."""
    if step - compared < 2:
        return ""
    return f". What {', '.join(verdict.wrong)} computed in steps {compared + 1} to {step - 1} was compared by nobody"
