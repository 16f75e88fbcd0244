"""Pure checks of a job whose world size has changed."""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field


@dataclass
class Execution:
    """What all ranks have recorded about one optimizer step at one world size.

    Attributes:
        batches: The distinct micro-batches, as tuples of dataset indices.
        is_complete: Whether any rank has updated its weights.
    """

    batches: set[tuple[int, ...]] = field(default_factory=set)
    is_complete: bool = False

    @property
    def samples(self) -> list[int]:
        """The sorted samples of all micro-batches."""
        return sorted(itertools.chain.from_iterable(self.batches))


@dataclass
class Attempt:
    """The world size of an attempt, and the optimizer steps that its rank 0 has completed."""

    size: int
    steps: list[int] = field(default_factory=list)


def step_sample_problems(
    actual: Mapping[int, Mapping[int, Execution]],
    expected: Mapping[int, Collection[int]],
    steps: int,
) -> list[str]:
    """Describe the first optimizer step whose samples differ from those of the reference.

    `actual` is indexed by step and world size. Each step must be complete at one size at least. An
    execution that was interrupted may lack samples, but must not have any others.
    """
    for step in range(steps):
        executions = actual.get(step, {})
        reference = set(expected.get(step, ()))
        if not reference:
            return [f"the reference has no samples for step {step}"]
        if not any(execution.is_complete for execution in executions.values()):
            return [f"step {step} was never completed"]
        for size, execution in executions.items():
            extra = len(execution.samples) - len(reference.intersection(execution.samples))
            missing = len(reference.difference(execution.samples))
            if extra or (missing and execution.is_complete):
                return [
                    (
                        f"step {step} had {extra} extra and {missing} missing samples "
                        f"at world size "
                        f"{size}"
                    )
                ]
    return [] if steps else ["no step was completed"]


def max_weight_difference(actual: Sequence[float], expected: Sequence[float]) -> float | None:
    """Return the largest absolute difference, or None if any weight is missing or not finite."""
    if len(actual) != len(expected) or not all(map(math.isfinite, (*actual, *expected))):
        return None
    return max(
        (abs(one - other) for one, other in zip(actual, expected, strict=True)), default=None
    )


def resume_problems(before: Attempt, after: Attempt, *, planned: bool) -> list[str]:
    """Check the step at which a resize resumed.

    A job that started over would also match the reference.
    """
    next_step = before.steps[-1] + 1
    earliest = next_step if planned else before.steps[0]
    if earliest <= after.steps[0] <= next_step:
        return []
    return [
        (
            f"the resize from {before.size} to {after.size} before step {next_step} "
            f"resumed at step "
            f"{after.steps[0]}"
        )
    ]
