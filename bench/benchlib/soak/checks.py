"""Pure checks of the soak test's measurements."""

from __future__ import annotations

import statistics
from collections.abc import Collection, Mapping, Sequence

from reknit.events import NodeJudged

MIN_SAMPLES = 12
"""The number of measurements that a series needs before its growth is evaluated."""


def weight_problems(
    actual: Mapping[int, set[str]], expected: Mapping[int, set[str]], steps: int
) -> list[str]:
    """Compare every recorded digest with the reference, and describe the first difference.

    A worker can be killed before it records a step, so only the last step must have a record. The
    reference has several digests for a step only if the run has repeated steps at another world
    size.
    """
    for step in sorted(actual):
        reference = expected.get(step, set())
        if not actual[step] <= reference:
            return [
                (
                    f"the weights after step {step} are {sorted(actual[step])}, but should be "
                    f"{sorted(reference)}"
                )
            ]
    return [] if steps - 1 in actual else [f"no worker completed the last step, {steps - 1}"]


def sample_problems(
    batches: Mapping[int, Collection[tuple[int, ...]]],
    steps: int,
    steps_per_epoch: int,
    samples: int,
) -> list[str]:
    """Describe the first epoch that did not use each sample exactly once.

    `batches` holds the distinct micro-batches of each step. A step that was repeated after a
    failure therefore passes only if it used the same micro-batches again. The run can end in the
    middle of an epoch only if it has failed.
    """
    for epoch, first in enumerate(range(0, steps, steps_per_epoch)):
        epoch_steps = range(first, min(first + steps_per_epoch, steps))
        used = [
            sample for step in epoch_steps for batch in batches.get(step, ()) for sample in batch
        ]
        repeated = len(used) - len(set(used))
        skipped = (
            len(set(range(samples)).difference(used)) if len(epoch_steps) == steps_per_epoch else 0
        )
        if repeated or skipped:
            return [f"epoch {epoch} repeated {repeated} samples and skipped {skipped}"]
    return [] if steps else ["no step was completed"]


def bad_node_problems(judgments: Sequence[NodeJudged], broken: str) -> list[str]:
    """Check that the job has excluded the broken node for good, and has blamed no other one."""
    problems = [
        f"{each.node} was wrongly judged bad: {each.evidence}"
        for each in judgments
        if each.is_bad and each.node != broken
    ]
    states = [each.state for each in judgments if each.node == broken]
    if states[-1:] != ["left"]:
        problems.append(f"the job has not excluded the broken node; its verdicts are {states}")
    return problems


def largest_growth(series: Mapping[str, Sequence[float]]) -> tuple[float, str] | None:
    """Return the largest growth and the name of its series, or None if all series are too short.

    The growth is the median of the last third minus the median of the first third, which ignores
    temporary peaks.
    """
    growths = [
        (
            statistics.median(values[-(len(values) // 3) :])
            - statistics.median(values[: len(values) // 3]),
            name,
        )
        for name, values in series.items()
        if len(values) >= MIN_SAMPLES
    ]
    return max(growths, default=None)
