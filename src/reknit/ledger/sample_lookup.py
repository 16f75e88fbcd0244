"""In which step, slot and worker a sample was used: the order is a permutation, so a sample's place can be computed.

for use in uses(line, sample): use.epoch, use.step, use.slot, use.worker
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

from reknit.runtime.errors import UsageError
from reknit.sampling import permutation
from reknit.sampling.sample_order import SampleSchedule

from .committed_steps import Line

_UNKNOWN = {
    "drawn": "a sampler of the script's own draws the order, and the log has numbers of micro-batches only",
    "stream": "the data are a stream, whose samples have no numbers",
    "draws": "the script draws its batches itself",
}


@dataclasses.dataclass(frozen=True, slots=True)
class Use:
    """Where one epoch uses a sample."""

    epoch: int
    step: int | None = None  # by the numbers of the run that committed it
    slot: int | None = None
    worker: str = ""
    generation: int | None = None
    run: str = ""  # an earlier one, if this run went on from its checkpoint
    missing: str = ""  # why there is no worker


def uses(line: Line, sample: int) -> Iterator[Use]:
    """Say of each epoch that the run has begun where it used a sample, given by its number in the dataset.

    Raises:
        UsageError: there is no such sample, or nobody but the workers knows the order.
    """
    course = known_order(line)
    if not 0 <= sample < course.samples:
        raise UsageError(f"there is no sample {sample}", hint=f"the dataset has 0 to {course.samples - 1}")
    for epoch in range(-(-line.end // course.steps_an_epoch)):
        place = sample
        if course.order == "shuffled":
            place = permutation.position(sample, course.samples, course.seed, epoch)
        yield _use(line, epoch, place)


def known_order(line: Line) -> SampleSchedule:
    """Return the run's course if its order of samples can be computed; else a UsageError says why not."""
    course = line.course
    if course is None:
        raise UsageError("no worker has told yet how many samples there are", hint="ask again when the run has begun")
    if course.order in _UNKNOWN:
        raise UsageError(
            f"nobody can tell from the log where a sample was used: {_UNKNOWN[course.order]}",
            hint="without --sample it says who computed which steps; a sampler can write down what it gives",
        )
    return course


def _use(line: Line, epoch: int, position: int) -> Use:
    assert line.course is not None
    found = line.course.place_of(epoch, position)
    if found is None:
        return Use(epoch, missing="left out by drop_last")
    step, slot = found
    if line.inherited is not None and step < line.inherited.step:
        return _use(line.inherited.line, epoch, position)  # whose batches may have been others
    span = line.at(step)
    if span is None:
        return Use(epoch, step, slot, missing="no record of this step")
    worker = next(worker for worker, first, end in line.known_owners[span.owner] if first <= slot < end)
    return Use(epoch, step, slot, worker, span.generation, line.run)
