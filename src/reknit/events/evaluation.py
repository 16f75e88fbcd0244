"""Events for evaluations that are distributed over all workers."""

from __future__ import annotations

from .common import Event


class EvaluationFinished(Event, frozen=True, tag="evaluation.finished"):
    """All micro-batches of an evaluation have been computed."""

    run: str
    # ID derived from the step, the rolling hash, the evaluation's name and its data.
    evaluation: str
    step: int
    worker: str  # The publishing worker. All workers compute the same means.
    name: str = ""
    means: dict[str, float] = {}
    samples: int = 0
    seconds: float = 0.0
