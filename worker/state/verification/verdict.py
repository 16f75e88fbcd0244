"""Decides whether the steps that were repeated after a restart gave the same results as before."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec

from reknit.runtime.formatting import format_count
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
    "state that is not declared in State, such as an optimizer, a scheduler, a counter or a random generator; or a "
    "data position that is not restored, as with next(iterator) on a loader that State does not know"
)
_BATCH_CAUSES = (
    "a data position that is not restored, as with a missing sampler.set_epoch(); or a random generator inside the "
    "dataset, which needs state.loop(loader, replay=True) if the loader has worker processes"
)
_TORCH_GENERATOR_CAUSES = (
    f"{_UNDECLARED}; or, on a GPU, torch.compile with dropout inside activation checkpointing "
    '(see "Limits" in docs/how-to/resume-with-state.md)'
)
_CAUSES = {"batch": _BATCH_CAUSES, "torch_generators": _TORCH_GENERATOR_CAUSES}
_NONDETERMINISM = (
    "nondeterministic kernels (see torch.use_deterministic_algorithms), or random numbers from a source that is "
    "neither seeded nor declared"
)


class Comparison(msgspec.Struct, frozen=True):
    """The result of comparing one rank's repeated steps with the original ones."""

    compared: int = 0  # The number of steps.
    last_step: int = 0
    differing: dict[str, int] = {}  # Field of `StepDigests` -> the first step in which it differs.
    unstable: frozenset[str] = frozenset()  # The fields in which two replays differ from each other.
    reported_difference: str | None = None  # A difference that the rank's loops have found.


class Verdict(NamedTuple):
    """The outcome of a comparison on all ranks, and a sentence that explains it."""

    outcome: Literal["verified", "differs", "nondeterministic"]
    detail: str


def compare(original: Trace, replay: Trace, second_replay: Trace | None = None) -> Comparison:
    """Compare the steps that a rank has recorded in both attempts. A second replay identifies nondeterminism."""
    steps = sorted(original.keys() & replay.keys())
    unstable = compare(replay, second_replay).differing if second_replay is not None else {}
    differing: dict[str, int] = {}
    for step in steps:
        for field, before, after in zip(StepDigests._fields, original[step], replay[step], strict=True):
            if before != after:
                differing.setdefault(field, step)
    return Comparison(len(steps), max(steps, default=0), differing, frozenset(unstable))


def is_conclusive(comparison: Comparison, *, deterministic_kernels: bool) -> bool:
    """Return whether a rank has found a difference that nondeterministic kernels cannot explain."""
    return any(deterministic_kernels or field != "weights" for field in comparison.differing)


def verdict(comparisons: Sequence[Comparison], *, deterministic_kernels: bool) -> Verdict | None:
    """Combine the comparisons of all ranks. Returns ``None`` if no rank has compared a step.

    Args:
        comparisons: The comparison of each rank.
        deterministic_kernels: Whether different weights prove a wrong resume, unless two replays also differ.
    """
    for rank, one in enumerate(comparisons):
        if one.reported_difference is not None:
            return Verdict("differs", f"on rank {rank}, {one.reported_difference}.")
    if not any(one.compared for one in comparisons):
        return None
    unstable = frozenset().union(*(one.unstable for one in comparisons))
    explained = unstable if deterministic_kernels else unstable | {"weights"}
    if first := _first_difference(comparisons, [field for field in _DESCRIPTIONS if field not in explained]):
        field, where = first
        causes = _CAUSES.get(field, _UNDECLARED)
        return Verdict("differs", f"{where} is not the same as before the restart. Likely cause: {causes}.")
    if first := _first_difference(comparisons, _DESCRIPTIONS):
        evidence = "two replays also differ" if unstable else "batches, learning rates and generators are identical"
        detail = f"{first[1]} is not the same as before the restart, but {evidence}. Likely cause: {_NONDETERMINISM}."
        return Verdict("nondeterministic", detail)
    steps = format_count(max(one.compared for one in comparisons), "compared step")
    ranks = f"{sum(one.compared > 0 for one in comparisons)} of {format_count(len(comparisons), 'rank')}"
    return Verdict(
        "verified",
        f"the weights, batches, learning rates and generators are bitwise identical after {steps} "
        f"(up to step {max(one.last_step for one in comparisons)}) on {ranks}",
    )


def _first_difference(comparisons: Sequence[Comparison], fields: Iterable[str]) -> tuple[str, str] | None:
    """Return the field that differs first, and a phrase that locates it. Within a step, causes precede effects."""
    found = [
        (one.differing[field], order, rank, field)
        for order, field in enumerate(fields)
        for rank, one in enumerate(comparisons)
        if field in one.differing
    ]
    if not found:
        return None
    step, _, rank, field = min(found)
    return field, f"in step {step}, {_DESCRIPTIONS[field]} of rank {rank}"
