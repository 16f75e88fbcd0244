"""Detects silent data corruption and untracked state, by computing some slots on two workers.

In an audited step, each owner also computes one slot of another owner. If the two attempts differ,
the slot is *contested*: all owners repeat it, and `judge` determines the cause. The step is not
committed before that. With nondeterministic kernels, attempts differ only if rounding cannot
explain the distance between their projections. Nothing here uses I/O or a clock.
"""

from __future__ import annotations

import collections
import enum
import statistics
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import xxhash

from reknit.worker.state.tensors import rounding

from .agreement import Attempt, Position, Report

AUDIT_INTERVAL = 150  # This adds less than 1% of computation, even with one slot per worker.
_SPARSE_DISTANCES = (0, 16)  # From a start or a join.
_REPETITIONS = 3  # Of a contested slot. Two random results can be equal by chance.
# With nondeterministic kernels, rounding can tip a result either way, as at the kink of a ReLU.
_INEXACT_REPETITIONS = 6
_MAX_SAMPLES_SHOWN = 8

_ORDER_HINT = (
    "Check whether it depends on the time, a process ID, hash(), the order of a set, or untracked "
    "state."
)
_DATA_HINT = (
    "Check for different files or file order, an unseeded split (see --seed), and values from "
    "hash() or a set"
)
_GRADIENT_HINT = (
    "Check whether the script depends on untracked state (declare it in State), a file, the time, "
    "an environment variable or ring.id. If it does not, test the CPU and memory of that machine"
)
_KERNELS_HINT = (
    "This is expected with nondeterministic kernels or different hardware. Training continues, "
    "but small errors in a gradient cannot be detected. For bitwise reproducible results, call "
    "torch.use_deterministic_algorithms(True) and set torch.backends.cudnn.benchmark = False "
    "before the training loop, and do not use --numerics relaxed"
)
_GENERATOR_HINT = (
    "The script uses its own random generator or keeps its own state. Create the generator for "
    "each sample or micro-batch from the slot's seed: "
    "numpy.random.default_rng(torch.initial_seed())"
)


class Audit:
    """One worker's attempts in the step in progress.

    Attributes:
        required: How often this worker must compute each slot.
        compared: The number of slots that two workers compute.
        is_sparse: Whether few audits follow a start or a join. See `is_scheduled`.
        is_exact: Whether healthy workers compute bitwise identical gradients.
        numerics: A digest of this worker's hardware and numerical settings.
    """

    def __init__(
        self, *, is_sparse: bool = False, is_exact: bool = True, numerics: int = 0
    ) -> None:
        self.attempts: list[Attempt] = []
        self.required: dict[int, int] = {}
        self.compared = 0
        self.is_sparse = is_sparse
        self.is_exact = is_exact
        self.numerics = numerics
        # The errors that all workers have caught, and which the data therefore causes.
        self.accepted_errors: set[str | None] = {None}

    def select(self, position: Position, worker: str, used: int, *, is_due: bool) -> None:
        """Choose the slots to compare. Each owner checks a peer, and the pairs rotate."""
        self.required = {}
        self.compared = 0
        if is_due:
            owners = [owner.worker for owner in position.owners if owner.first < used]
            self.compared = len(owners) if len(owners) > 1 else 0
            # The quotient varies the choice between regular audits, whose remainder is 0.
            turn = sum(divmod(position.step, AUDIT_INTERVAL))
            if worker in owners:
                distance = 1 + turn % max(1, len(owners) - 1)
                peer = owners[(owners.index(worker) + distance) % len(owners)]
                ranges = [position.slots_of(owner, used) for owner in (worker, peer)]
                self.required = collections.Counter(slots[turn % len(slots)] for slots in ranges)
        if position.contested_slot is not None and position.slots_of(worker, used):
            self.required[position.contested_slot] = _repetitions(is_exact=self.is_exact)

    def perturbation(self, slot: int) -> int:
        """Return the amount by which a redundant attempt must perturb the weights, or 0.

        A process may always select the same kernels, and other ones than its peers. Only attempts
        that round differently on purpose then show how large a healthy difference can be.
        """
        earlier = sum(attempt.slot == slot for attempt in self.attempts)
        return max(0, earlier - 1)

    def missing_slots(self) -> list[int]:
        """Return a slot for each attempt that this worker still has to make."""
        done = [attempt.slot for attempt in self.attempts]
        return [
            slot for slot, times in self.required.items() for _ in range(times - done.count(slot))
        ]

    def checksum(self, position: Position) -> int | None:
        """Return the XOR of the attempts, or None if they are not pairs and need a handshake."""
        if position.has_passed_audit:
            return 0
        if position.contested_slot is not None or len(self.attempts) > sum(self.required.values()):
            return None
        checksum = 0
        for attempt in self.attempts:
            checksum ^= xxhash.xxh3_64_intdigest(repr(attempt).encode())
        return checksum

    def is_scheduled(self, position: Position) -> bool:
        """Return whether the step is audited, provided that the script is deterministic.

        After a start or a join, the interval doubles, because a difference in a script's untracked
        state can take many steps to appear. A sparse schedule is for a caller that transfers
        such state too. Its audit of the last step finds a difference that has appeared late.
        """
        if position.step % AUDIT_INTERVAL == 0:
            return True
        elapsed = position.step - position.audits_since
        if self.is_sparse:
            return elapsed in _SPARSE_DISTANCES or position.step + 1 == position.total
        return elapsed.bit_count() <= 1

    def compares_base(self, position: Position) -> bool:
        """Return whether the members compare their frozen base, which is too large for every step.

        A saved state must not have a flipped bit, and an audit must not blame a gradient for one.
        """
        return position.is_checkpointed or position.is_snapshotted or self.is_scheduled(position)


class Cause(enum.Enum):
    """Why attempts differ. Only the first three allow the commit."""

    NO_DIFFERENCE = enum.auto()
    KERNELS = enum.auto()  # The kernels do not guarantee identical gradients.
    NONDETERMINISTIC = enum.auto()  # The attempts of a single worker differ.
    CONTESTED = enum.auto()  # More attempts are needed.
    SKIPPED = enum.auto()  # A script has caught an error that its peers do not get.
    DATA = enum.auto()
    GRADIENT = enum.auto()
    NO_MAJORITY = enum.auto()


class Verdict(NamedTuple):
    """The outcome of an audit."""

    cause: Cause
    reason: str = ""
    faulty: Collection[str] = ()
    contested_slot: int | None = None
    unverified_steps: int = 0
    margin: float = rounding.MARGIN  # For the following audits.


def _repetitions(*, is_exact: bool) -> int:
    return _REPETITIONS if is_exact else _INEXACT_REPETITIONS


def judge(owners: Sequence[Report], samples: Callable[[int], Sequence[int]]) -> Verdict:
    """Compare the attempts of the members that have computed slots."""
    step = owners[0].position.step

    def describe(slot: int) -> str:
        ids = [str(sample) for sample in samples(slot)]
        if len(ids) > _MAX_SAMPLES_SHOWN:
            ids[_MAX_SAMPLES_SHOWN:] = ["…"]
        return f"slot {slot} of step {step} (samples {', '.join(ids)})"

    # A different order explains any other difference.
    if faulty := _with_other_data({owner.worker: owner.sample_order for owner in owners}, owners):
        wrong, correct = _names(faulty, owners)
        reason = (
            f"the sampler of {wrong} yields the samples of this epoch (step {step}) in a "
            f"different order than the sampler of {correct}. {_ORDER_HINT}"
        )
        return Verdict(Cause.DATA, reason, faulty)

    verdict = Verdict(Cause.NO_DIFFERENCE, margin=owners[0].position.margin)
    by_slot: dict[int, dict[str, list[Attempt]]] = collections.defaultdict(dict)
    for owner in owners:
        for attempt in owner.attempts:
            by_slot[attempt.slot].setdefault(owner.worker, []).append(attempt)

    for slot, by_worker in sorted(by_slot.items()):
        is_repeated = all(
            len(by_worker.get(owner.worker, ())) >= _repetitions(is_exact=owner.is_exact)
            for owner in owners
        )
        if not all(owner.is_exact for owner in owners):
            if len({each.gradient for own in by_worker.values() for each in own}) > 1:
                reason = f"the same weights and data gave different gradients in {describe(slot)}"
                verdict = verdict._replace(cause=Cause.KERNELS, reason=f"{reason}. {_KERNELS_HINT}")
            margin = _allow_for_rounding(by_worker, owners, verdict.margin, is_repeated=is_repeated)
            verdict = verdict._replace(margin=margin)

        attempts = [each for own in by_worker.values() for each in own]
        has_untested_error = len(by_worker) < len(owners) and any(each.error for each in attempts)
        if has_untested_error or len({(each.batch, each.gradient) for each in attempts}) > 1:
            if not is_repeated:
                return Verdict(Cause.CONTESTED, contested_slot=slot)
            return _diagnose(by_worker, owners, describe(slot))
    return verdict


def _allow_for_rounding(
    attempts: Mapping[str, list[Attempt]],
    owners: Sequence[Report],
    margin: float,
    *,
    is_repeated: bool,
) -> float:
    """Give equal digests to the gradients that differ only by rounding, and return the margin."""
    computed = {name: [each for each in own if each.gradient] for name, own in attempts.items()}
    projections = {name: [each.projection for each in own] for name, own in computed.items() if own}
    everyone = [projection for own in projections.values() for projection in own]
    # Without a comparison, the value of a gradient is no evidence, but its absence is. Other
    # hardware also draws other random numbers.
    labels = dict.fromkeys(everyone, 1)
    if everyone and all(everyone) and len({owner.numerics for owner in owners}) == 1:
        size = rounding.size(everyone)
        if is_repeated:
            spread = statistics.median_high(map(rounding.spread, projections.values()))
            margin = max(margin, rounding.SPREAD_FACTOR * spread / size) if size else margin
            labels = _label_by_worker(list(projections.values()), margin * size, size)
        elif rounding.spread(everyone) > margin * size:
            labels = {projection: number for number, projection in enumerate(everyone, 1)}
    for own in attempts.values():
        own[:] = [each._replace(gradient=each.gradient and labels[each.projection]) for each in own]
    return margin


def _label_by_worker(
    workers: Sequence[Sequence[bytes]], tolerance: float, size: float
) -> dict[bytes, int]:
    """Number the projections. Workers differ only if none of their attempts are close."""
    labels: dict[bytes, int] = {}
    for own in workers:
        close = (
            label
            for other, label in labels.items()
            if any(rounding.distance(projection, other) <= tolerance for projection in own)
        )
        label = next(close, len(labels) + 1)
        for projection in own:
            # Rounding may tip a single attempt, but not by more than the gradient itself.
            typical = statistics.median_low(rounding.distance(projection, other) for other in own)
            is_outlier = typical > max(tolerance, size)
            labels.setdefault(projection, -len(labels) - 1 if is_outlier else label)
    return labels


def _diagnose(
    attempts: Mapping[str, list[Attempt]], owners: Sequence[Report], slot: str
) -> Verdict:
    """Determine why the attempts of a slot differ, after all owners have repeated it."""
    errors = {name: each.error for name, own in attempts.items() for each in own if each.error}
    if 0 < len(errors) < len(owners):
        wrong, correct = _names(errors, owners)
        reason = (
            f"{wrong} skipped a micro-batch that {correct} computed, {slot}, because its script "
            f"caught an exception: {min(errors.values())}"
        )
        return Verdict(Cause.SKIPPED, reason, list(errors))

    varies = f"are not reproducible: {slot} differs each time it is computed. {_GENERATOR_HINT}"
    if any(each.batch != own[0].batch for own in attempts.values() for each in own):
        return Verdict(Cause.NONDETERMINISTIC, f"micro-batches {varies}")

    if faulty := _with_other_data({name: own[0].batch for name, own in attempts.items()}, owners):
        wrong, correct = _names(faulty, owners)
        reason = f"the data or labels of {wrong} differ from those of {correct} in {slot}"
        return Verdict(
            Cause.DATA,
            f"{reason}. {_DATA_HINT}",
            faulty,
            unverified_steps=_unverified(faulty, owners),
        )

    stable = {
        name: own[0].gradient
        for name, own in attempts.items()
        if all(each.gradient == own[0].gradient for each in own)
    }
    trusted = _majority(stable, owners)
    if not trusted and len(stable) < len(owners):
        kernels = "If the script does neither, one of its operations has a nondeterministic kernel"
        return Verdict(Cause.NONDETERMINISTIC, f"gradients {varies}. {kernels}")

    trusted = trusted or [owner.worker for owner in owners if owner.trust.is_proven]
    faulty = [worker for worker in attempts if worker not in trusted]
    inputs = f"from the same weights and data in {slot}"
    if not trusted or not faulty:
        reason = f"{', '.join(attempts)} compute different gradients {inputs}"
        return Verdict(
            Cause.NO_MAJORITY,
            f"{reason}, and no majority shows which is correct",
            unverified_steps=_unverified(attempts, owners),
        )
    wrong, correct = _names(faulty, owners)
    reason = f"{wrong} computes a different gradient than {correct} {inputs}. {_GRADIENT_HINT}"
    return Verdict(Cause.GRADIENT, reason, faulty, unverified_steps=_unverified(faulty, owners))


def _majority(digests: Mapping[str, int | None], owners: Sequence[Report]) -> list[str]:
    """Return the workers that agree, if they are more than half of the owners."""
    proven = {owner.worker for owner in owners if owner.trust.is_proven and owner.worker in digests}
    for winner, count in collections.Counter(digests.values()).most_common(1):
        workers = [worker for worker, digest in digests.items() if digest == winner]
        # Joiners alone cannot outvote the others, because all may lack the same untracked state.
        if 2 * count > len(owners) and (not proven or proven.intersection(workers)):
            return workers
    return []


def _with_other_data(digests: Mapping[str, int], owners: Sequence[Report]) -> list[str]:
    """Return the workers whose data differs. Any data is acceptable if all workers use it."""
    first_proven = max(owners, key=lambda owner: owner.trust.is_proven)
    reference, *_ = _majority(digests, owners) or [first_proven.worker]
    return [worker for worker, digest in digests.items() if digest != digests[reference]]


def _names(faulty: Collection[str], owners: Sequence[Report]) -> tuple[str, str]:
    """Return the faulty workers and a correct one, for a message."""
    return ", ".join(faulty), next(owner.worker for owner in owners if owner.worker not in faulty)


def _unverified(faulty: Collection[str], owners: Sequence[Report]) -> int:
    """Return how many of the latest committed steps have suspect gradients."""
    first = owners[0].position.unverified_since
    return max(owner.suspect_steps(first) for owner in owners if owner.worker in faulty)
