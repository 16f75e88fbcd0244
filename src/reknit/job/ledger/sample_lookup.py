"""Finds the step, micro-batch and worker that used a sample, by inverting the permutation."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

from reknit._utils.errors import UsageError
from reknit.events.common import Order
from reknit.job.sampling import permutation
from reknit.job.sampling.sample_order import IndexedSchedule

from .committed_steps import StepHistory

_UNKNOWN_ORDER_REASONS = {
    Order.CUSTOM_SAMPLER: (
        "the script uses its own sampler, and the event log records only micro-batch indices"
    ),
    Order.STREAM: "the dataset is a stream, whose samples have no indices",
    Order.GENERATED: "the script generates its batches itself",
}


@dataclasses.dataclass(frozen=True, slots=True)
class SampleUse:
    """The training step, micro-batch and worker that used a given sample in one epoch."""

    epoch: int
    # In the step numbering of the run that committed it.
    step: int | None = None
    slot: int | None = None
    worker: str = ""
    generation: int | None = None
    # The run that committed the step, which may be an earlier run that this run resumed.
    run: str = ""
    # The reason if no worker used the sample.
    missing: str = ""


def find_uses(history: StepHistory, sample: int) -> Iterator[SampleUse]:
    """Yield where the sample with a given dataset index was used in each epoch so far.

    Raises:
        UsageError: If the index is out of range or the sample order cannot be recomputed.
    """
    schedule = known_order(history)
    if not 0 <= sample < schedule.samples:
        raise UsageError(
            f"sample index {sample} is out of range",
            hint=f"valid indices are 0 to {schedule.samples - 1}",
        )
    for epoch in range(-(-history.steps.end // schedule.steps_per_epoch)):
        position = sample
        if schedule.order == Order.SHUFFLED:
            position = permutation.position(sample, schedule.samples, schedule.seed, epoch)
        yield _find_use(history, epoch, position)


def known_order(history: StepHistory) -> IndexedSchedule:
    """Return the run's sample schedule.

    Raise `UsageError` if its sample order cannot be recomputed.
    """
    schedule = history.schedule
    if schedule is None:
        raise UsageError(
            "no worker has reported the size of the dataset yet",
            hint="try again after training has started",
        )
    if schedule.order in _UNKNOWN_ORDER_REASONS:
        raise UsageError(
            "cannot determine from the event log where a sample was used: "
            f"{_UNKNOWN_ORDER_REASONS[schedule.order]}",
            hint=(
                "omit --sample to list which workers computed which steps, or log the indices in "
                "your script"
            ),
        )
    assert isinstance(schedule, IndexedSchedule)
    return schedule


def _find_use(history: StepHistory, epoch: int, position: int) -> SampleUse:
    """Look up a position of an epoch's order, in this run or in the run that it resumed."""
    if not isinstance(history.schedule, IndexedSchedule):
        return SampleUse(epoch, missing="the sample order of the resumed run is unknown")
    location = history.schedule.place_of(epoch, position)
    if location is None:
        return SampleUse(epoch, missing="skipped by drop_last")
    step, slot = location
    if history.inherited is not None and step < history.inherited.step:
        return _find_use(history.inherited.history, epoch, position)  # Its batch size may differ.
    span = history.steps.span_at(step)
    if span is None:
        return SampleUse(epoch, step, slot, missing="no record of this step")
    worker = next(
        worker for worker, first, end in history.steps.owners(span) if first <= slot < end
    )
    return SampleUse(epoch, step, slot, worker, span.generation, history.run)
