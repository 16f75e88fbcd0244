"""Decides whether the steps that were repeated after a restart gave the same results as before.

Each rank records hashes of a step's batch, weights and other values, as the *fields* of
``StepDigests``. After a restart, it calls :func:`compare` for the original steps and their
*replay*. :func:`verdict` then combines the comparisons of all ranks. All functions are pure.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import msgspec

from reknit._utils.formatting import format_count
from reknit.events import ResumeVerdict
from reknit.worker.state.snapshots.parts import DIGEST_FIELDS, StepDigests

# The digests that one rank recorded in one attempt, by step.
Trace = Mapping[int, StepDigests]

# The wording for each of `DIGEST_FIELDS`. A new field needs an entry here, and may need one in
# `_CAUSES` and `_PLATFORM_DEPENDENT`.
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
# The digests that another platform can change. Transforms of a batch compute with floats, and a
# GPU's generator advances by an amount that depends on the model of the GPU.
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
    """The result of comparing one rank's repeated steps with the original ones.

    :func:`compare` sets the attributes that follow from the digests. Its caller adds
    ``reported_difference``, ``is_data_order_checked`` and ``changed``.

    Attributes:
        compared: The number of steps that were recorded both before and after the restart.
        last_step: The last of those steps, or 0 if there is none.
        differing: The first step with a difference, by the field of `StepDigests`.
        unstable: The fields in which two replays differ from each other.
        reported_difference: Describes a difference that was found without digests, such as a
            changed data order.
        is_data_order_checked: Whether the samples that the resume has skipped are known to be
            those that the rank had consumed.
        changed: The conditions that have changed since the state was saved.
        faulty_step: The first step that produced NaN originally, but not when it was repeated.
    """

    compared: int = 0
    last_step: int = 0
    differing: dict[str, int] = {}  # msgspec copies this default for each instance.
    unstable: frozenset[str] = frozenset()
    reported_difference: str | None = None
    is_data_order_checked: bool = False
    changed: frozenset[Condition] = frozenset()
    faulty_step: int | None = None


class ExplainedVerdict(NamedTuple):
    """The outcome of a comparison on all ranks, and a sentence that explains it."""

    outcome: ResumeVerdict
    detail: str


class _FirstDifference(NamedTuple):
    """The earliest difference in a field of `StepDigests`. Earlier differences compare less."""

    step: int
    field_index: int  # Within a step, causes precede effects.
    rank: int
    field: str

    def __str__(self) -> str:
        return (
            f"in step {self.step}, {_DESCRIPTIONS[self.field]} of rank {self.rank} is not the same "
            "as before the restart"
        )


def compare(original: Trace, replay: Trace, second_replay: Trace | None = None) -> Comparison:
    """Compare the steps that a rank has recorded in both attempts.

    A second replay identifies nondeterminism.
    """
    steps = sorted(original.keys() & replay.keys())
    differing: dict[str, int] = {}
    for step in steps:
        for field in DIGEST_FIELDS:
            if getattr(original[step], field) != getattr(replay[step], field):
                differing.setdefault(field, step)

    unstable: frozenset[str] = frozenset()
    if second_replay is not None:
        unstable = frozenset(compare(replay, second_replay).differing)
    faulty_steps = [step for step in steps if original[step].has_nan and not replay[step].has_nan]
    return Comparison(
        compared=len(steps),
        last_step=max(steps, default=0),
        differing=differing,
        unstable=unstable,
        faulty_step=min(faulty_steps, default=None),
    )


def changed_conditions(
    saved: Mapping[str, str], current: Mapping[str, str]
) -> frozenset[Condition]:
    """Return the conditions that are known for both attempts, and differ."""
    return frozenset(
        Condition(name) for name in saved.keys() & current.keys() if saved[name] != current[name]
    )


def has_unexplained_difference(comparison: Comparison, *, deterministic_kernels: bool) -> bool:
    """Return whether a field differs that neither the kernels nor a changed condition explain.

    This applies to a single replay, so it ignores ``unstable``.
    """
    explained = _explained_fields(comparison.changed, deterministic_kernels=deterministic_kernels)
    return not explained.issuperset(comparison.differing)


def verdict(
    comparisons: Sequence[Comparison], *, deterministic_kernels: bool, resized: bool = False
) -> ExplainedVerdict:
    """Combine the comparisons of all ranks.

    The first rule that applies determines the outcome:

    1. A rank has a ``reported_difference``: "differs".
    2. No digest differs: "verified", or "not compared" if no rank has compared a step.
    3. The first differing step produced NaN only before the restart: "inconclusive".
    4. Neither a changed condition nor nondeterminism explains some field: "differs".
    5. A condition has changed: "inconclusive".
    6. Otherwise: "nondeterministic".

    Args:
        comparisons: The comparison of each rank, in rank order.
        deterministic_kernels: Whether different weights prove a wrong resume, unless two replays
            also differ.
        resized: Whether the world size has changed since the state was saved.
    """
    for rank, comparison in enumerate(comparisons):
        if comparison.reported_difference is not None:
            return ExplainedVerdict("differs", f"on rank {rank}, {comparison.reported_difference}.")

    first = _first_difference(comparisons)
    if first is None:
        return _without_difference(comparisons, resized=resized)
    if any(comparison.faulty_step == first.step for comparison in comparisons):
        return ExplainedVerdict(
            "inconclusive", f"step {first.step} produced NaN only before the restart."
        )

    unstable = {field for comparison in comparisons for field in comparison.unstable}
    changed = {condition for comparison in comparisons for condition in comparison.changed}
    explained = unstable | _explained_fields(changed, deterministic_kernels=deterministic_kernels)
    unexplained = _first_difference(comparisons, ignored=explained)
    if unexplained is not None:
        cause = _CAUSES.get(unexplained.field, _UNDECLARED)
        return ExplainedVerdict(
            "differs", f"{unexplained}. Likely cause: {cause}. {_UNSEEN_CHANGES}"
        )
    return _with_explained_difference(first, changed, replays_differ=bool(unstable))


def _with_explained_difference(
    first: _FirstDifference, changed: Collection[Condition], *, replays_differ: bool
) -> ExplainedVerdict:
    """Attribute a difference to the changed conditions, or to nondeterminism if there are none."""
    caveat = "This comparison cannot show whether State is complete."
    if changed:
        names = " and the ".join(condition.value for condition in Condition if condition in changed)
        detail = f"{first}, which the change of the {names} can explain. {caveat}"
        return ExplainedVerdict("inconclusive", detail)

    if replays_differ:
        evidence = "two replays also differ"
    else:
        evidence = "batches, learning rates and generators are identical"
    detail = f"{first}, but {evidence}. Likely cause: {_NONDETERMINISM}. {caveat}"
    return ExplainedVerdict("nondeterministic", detail)


def with_caveat(result: ExplainedVerdict, caveat: str | None) -> ExplainedVerdict:
    """Add a clause about a possible effect of the resume that no comparison covers.

    A caveat turns "verified" into "inconclusive", and leaves any other outcome unchanged.
    """
    if caveat is None:
        return result
    outcome: ResumeVerdict = "inconclusive" if result.outcome == "verified" else result.outcome
    return ExplainedVerdict(outcome, f"{result.detail.removesuffix('.')}. Note that {caveat}.")


def _explained_fields(
    changed: Collection[Condition], *, deterministic_kernels: bool
) -> frozenset[str]:
    """Return the fields of `StepDigests` that may differ even after a correct resume."""
    affected = _affected_by(changed)
    return affected if deterministic_kernels else affected | {"weights"}


def _affected_by(changed: Collection[Condition]) -> frozenset[str]:
    """Return the fields of `StepDigests` that changed conditions can affect."""
    if not changed:
        return frozenset()
    if {Condition.HARDWARE, Condition.TORCH, Condition.THREADS}.issuperset(changed):
        return _PLATFORM_DEPENDENT
    return frozenset(DIGEST_FIELDS)


def _without_difference(comparisons: Sequence[Comparison], *, resized: bool) -> ExplainedVerdict:
    """State what was checked in a resume in which no rank has found a difference."""
    data_order = ""
    if all(comparison.is_data_order_checked for comparison in comparisons):
        data_order = ", and the data order is unchanged"

    counts = [comparison.compared for comparison in comparisons if comparison.compared]
    if counts:
        last_step = max(comparison.last_step for comparison in comparisons)
        steps = f"{format_count(max(counts), 'compared step')} (up to step {last_step})"
        ranks = f"{len(counts)} of {format_count(len(comparisons), 'rank')}"
        identical = "the weights, batches, learning rates and generators are bitwise identical"
        return ExplainedVerdict("verified", f"{identical} after {steps} on {ranks}{data_order}")

    if resized:
        checked = "the shapes of the restored objects were read back"
        reason = "the world size has changed"
    else:
        checked = "the restored objects were read back"
        reason = "there is no record of them, as is normal after a planned stop or a rollback"
    return ExplainedVerdict(
        "not compared",
        f"{checked}{data_order}; the results of steps were not compared, because {reason}",
    )


def _first_difference(
    comparisons: Sequence[Comparison], ignored: Collection[str] = ()
) -> _FirstDifference | None:
    """Return the earliest difference on any rank, except in the ``ignored`` fields."""
    differences = []
    for rank, comparison in enumerate(comparisons):
        for field, step in comparison.differing.items():
            if field not in ignored:
                index = DIGEST_FIELDS.index(field)
                differences.append(_FirstDifference(step, index, rank, field))
    return min(differences, default=None)
