"""Decides whether the steps that were repeated after a restart gave the same results as before."""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from reknit._utils.formatting import format_count
from reknit.events import ResumeVerdict
from reknit.worker.state.snapshots.parts import StepDigests

Trace = Mapping[int, StepDigests]
"""The digests that one rank recorded in one attempt, by step."""

_DESCRIPTIONS = {
    "batch": "the batch",
    "learning_rates": "a learning rate",
    "torch_generators": "the state of torch's random number generator",
    "numpy_generator": "the state of NumPy's global random number generator",
    "python_generator": "the state of Python's global random number generator",
    "declared_generators": "the state of a declared random number generator",
    "weights": "a weight or a gradient",
}
_UNDECLARED = (
    "state that is not declared in State, such as an optimizer, a scheduler, a counter or a "
    "random generator; or a data position that is not restored, as with next(iterator) on a "
    "loader that State does not know"
)
_BATCH_CAUSES = (
    "a data position that is not restored, as with a missing sampler.set_epoch(); or a random "
    "generator inside the dataset, which needs state.loop(loader, replay=True) if the loader has "
    "worker processes"
)
_TORCH_GENERATOR_CAUSES = (
    f"{_UNDECLARED}; or, on a GPU, torch.compile with dropout inside activation checkpointing "
    '(see "Limits" in docs/how-to/resume-with-state.md)'
)
_CAUSES = {"batch": _BATCH_CAUSES, "torch_generators": _TORCH_GENERATOR_CAUSES}
_NONDETERMINISM = (
    "nondeterministic kernels (see torch.use_deterministic_algorithms), or random numbers from a "
    "source that is neither seeded nor declared"
)
_UNSEEN_CHANGES = (
    "If you have changed a library, a configuration or the data, a difference is expected."
)
# Transforms compute with floats, and a GPU's generator advances by an amount that depends on the
# model of the GPU.
_PLATFORM_DEPENDENT = frozenset({"batch", "torch_generators", "weights"})


class Condition(enum.Enum):
    """Something apart from the state that determines the results of a step.

    The values are stored in checkpoints.
    """

    CODE = "code"
    ARGUMENTS = "command line"
    HYPERPARAMETERS = "hyperparameters"
    DATASET = "dataset"
    SKIPPED_STEPS = "skipped steps"
    HARDWARE = "hardware"
    TORCH = "torch version"
    THREADS = "thread count"


class Comparison(msgspec.Struct, frozen=True, array_like=True):
    """The result of comparing one rank's repeated steps with the original ones."""

    compared: int = 0  # The number of steps.
    last_step: int = 0
    differing: dict[str, int] = {}  # Field of `StepDigests` -> the first step in which it differs.
    # The fields in which two replays differ from each other.
    unstable: frozenset[str] = frozenset()
    reported_difference: str | None = None  # A difference that the rank's loops have found.
    is_data_order_checked: bool = False
    changed: frozenset[Condition] = frozenset()  # Since the state was saved.
    # The first step that produced NaN originally, but not when it was repeated.
    faulty_step: int | None = None


class Verdict(NamedTuple):
    """The outcome of a comparison on all ranks, and a sentence that explains it."""

    outcome: ResumeVerdict
    detail: str


def compare(original: Trace, replay: Trace, second_replay: Trace | None = None) -> Comparison:
    """Compare the steps that a rank has recorded in both attempts.

    A second replay identifies nondeterminism.
    """
    steps = sorted(original.keys() & replay.keys())
    unstable = compare(replay, second_replay).differing if second_replay is not None else {}
    differing: dict[str, int] = {}
    for step in steps:
        for field, before, after in zip(
            StepDigests._fields, original[step], replay[step], strict=True
        ):
            if before != after:
                differing.setdefault(field, step)
    faulty_step = next(
        (step for step in steps if original[step].has_nan and not replay[step].has_nan), None
    )
    return Comparison(
        len(steps), max(steps, default=0), differing, frozenset(unstable), faulty_step=faulty_step
    )


def changed_conditions(
    saved: Mapping[str, str], current: Mapping[str, str]
) -> frozenset[Condition]:
    """Return the conditions that are known for both attempts, and differ."""
    return frozenset(
        Condition(name) for name in saved.keys() & current.keys() if saved[name] != current[name]
    )


def is_conclusive(comparison: Comparison, *, deterministic_kernels: bool) -> bool:
    """Return whether a rank has found a difference that neither its kernels nor a changed condition can explain."""
    unexplained = comparison.differing.keys() - _affected_by(comparison.changed)
    return any(deterministic_kernels or field != "weights" for field in unexplained)


def verdict(
    comparisons: Sequence[Comparison], *, deterministic_kernels: bool, resized: bool = False
) -> Verdict:
    """Combine the comparisons of all ranks.

    Args:
        comparisons: The comparison of each rank.
        deterministic_kernels: Whether different weights prove a wrong resume, unless two replays
            also differ.
        resized: Whether the world size has changed since the state was saved.
    """
    for rank, one in enumerate(comparisons):
        if one.reported_difference is not None:
            return Verdict("differs", f"on rank {rank}, {one.reported_difference}.")
    first_step = min((step for one in comparisons for step in one.differing.values()), default=None)
    if first_step is not None and any(one.faulty_step == first_step for one in comparisons):
        return Verdict("inconclusive", f"step {first_step} produced NaN only before the restart.")
    unstable = frozenset().union(*(one.unstable for one in comparisons))
    changed = frozenset().union(*(one.changed for one in comparisons))
    explained = unstable | _affected_by(changed)
    if not deterministic_kernels:
        explained |= {"weights"}
    if first := _first_difference(
        comparisons, [field for field in _DESCRIPTIONS if field not in explained]
    ):
        field, difference = first
        return Verdict(
            "differs",
            f"{difference}. Likely cause: {_CAUSES.get(field, _UNDECLARED)}. {_UNSEEN_CHANGES}",
        )
    if (first := _first_difference(comparisons, _DESCRIPTIONS)) is None:
        return _without_difference(comparisons, resized=resized)
    _, difference = first
    caveat = "This comparison cannot show whether State is complete."
    if changed:
        names = " and the ".join(condition.value for condition in Condition if condition in changed)
        return Verdict(
            "inconclusive", f"{difference}, which the change of the {names} can explain. {caveat}"
        )
    evidence = (
        "two replays also differ"
        if unstable
        else "batches, learning rates and generators are identical"
    )
    return Verdict(
        "nondeterministic",
        f"{difference}, but {evidence}. Likely cause: {_NONDETERMINISM}. {caveat}",
    )


def with_caveat(result: Verdict, caveat: str | None) -> Verdict:
    """Add a clause about a possible effect of the resume that no comparison covers.

    Such a resume is not verified.
    """
    if caveat is None:
        return result
    outcome: ResumeVerdict = "inconclusive" if result.outcome == "verified" else result.outcome
    return Verdict(outcome, f"{result.detail.removesuffix('.')}. Note that {caveat}.")


def _affected_by(changed: Collection[Condition]) -> frozenset[str]:
    """Return the fields of `StepDigests` that can differ after a correct resume under changed conditions."""
    if not {Condition.HARDWARE, Condition.TORCH, Condition.THREADS}.issuperset(changed):
        return frozenset(_DESCRIPTIONS)
    return _PLATFORM_DEPENDENT if changed else frozenset()


def _without_difference(comparisons: Sequence[Comparison], *, resized: bool) -> Verdict:
    """State what was checked in a resume in which no rank has found a difference."""
    order = (
        ", and the data order is unchanged"
        if all(one.is_data_order_checked for one in comparisons)
        else ""
    )
    if compared := max(one.compared for one in comparisons):
        steps = (
            f"{format_count(compared, 'compared step')} (up to step "
            f"{max(one.last_step for one in comparisons)})"
        )
        ranks = (
            f"{sum(one.compared > 0 for one in comparisons)} of "
            f"{format_count(len(comparisons), 'rank')}"
        )
        identical = "the weights, batches, learning rates and generators are bitwise identical"
        return Verdict("verified", f"{identical} after {steps} on {ranks}{order}")
    if resized:
        checked = "the shapes of the restored objects were read back"
        reason = "the world size has changed"
    else:
        checked = "the restored objects were read back"
        reason = "there is no record of them, as is normal after a planned stop or a rollback"
    return Verdict(
        "not compared",
        f"{checked}{order}; the results of steps were not compared, because {reason}",
    )


def _first_difference(
    comparisons: Sequence[Comparison], fields: Iterable[str]
) -> tuple[str, str] | None:
    """Return the field that differs first, and a clause that describes it.

    Within a step, causes precede effects.
    """
    found = [
        (one.differing[field], order, rank, field)
        for order, field in enumerate(fields)
        for rank, one in enumerate(comparisons)
        if field in one.differing
    ]
    if not found:
        return None
    step, _, rank, field = min(found)
    return (
        field,
        (
            f"in step {step}, {_DESCRIPTIONS[field]} of rank {rank} is not the same as before the "
            "restart"
        ),
    )
