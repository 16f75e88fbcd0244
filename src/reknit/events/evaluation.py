"""Events for evaluations that are distributed over all workers."""

from __future__ import annotations

from .common import Event, Scores


class EvaluationPart(Event, frozen=True, tag="evaluation.part"):
    """A worker has evaluated some micro-batches.

    If two workers report the same one, the first report is used.
    """

    run: str
    # ID derived from the step, the rolling hash, the evaluation's name and its data.
    evaluation: str
    # Number of committed steps in the evaluated state.
    step: int
    worker: str
    generation: int
    scores: tuple[Scores, ...]


class EvaluationFinished(Event, frozen=True, tag="evaluation.finished"):
    """All micro-batches of an evaluation have been computed."""

    run: str
    evaluation: str
    step: int
    worker: str  # The publishing worker. All workers compute the same means.
    name: str = ""
    means: dict[str, float] = {}
    samples: int = 0
    seconds: float = 0.0


class EvaluationDiffers(Event, frozen=True, tag="evaluation.differs"):
    """Two workers computed different metrics for the same micro-batches.

    This means that their weights or numerics differ.
    """

    run: str
    evaluation: str
    step: int
    micro_batches: tuple[int, ...]
    worker: str  # The worker whose values arrived second and were discarded.
    first: str  # The worker whose value was used for the first of these micro-batches.
    detail: str = ""  # Description of the difference in the first of these micro-batches.
