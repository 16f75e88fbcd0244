"""Evaluations that all workers measure together."""

from __future__ import annotations

from .common import Event, Scores


class EvaluationPart(Event, frozen=True, tag="evaluation.part"):
    """Micro-batches of an evaluation that a worker has measured; if two measured the same one, the first counts."""

    run: str
    evaluation: str  # id: place in the run (steps, result chain), name, and what is measured
    step: int  # committed steps in the state that is measured
    worker: str
    generation: int
    scores: tuple[Scores, ...]


class EvaluationFinished(Event, frozen=True, tag="evaluation.finished"):
    """All micro-batches of an evaluation are measured."""

    run: str
    evaluation: str
    step: int
    worker: str  # who says so; all workers have the same means
    name: str = ""
    means: dict[str, float] = {}
    samples: int = 0
    seconds: float = 0.0


class EvaluationDiffers(Event, frozen=True, tag="evaluation.differs"):
    """Two workers measured the same and got different values: their weights or their arithmetic differ."""

    run: str
    evaluation: str
    step: int
    micro_batches: tuple[int, ...]
    worker: str  # whose values came second and were not used
    first: str  # whose value counts, of the first of these micro-batches
    detail: str = ""  # what differs in the first of them
