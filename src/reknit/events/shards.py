"""Events for the assignment of micro-batches to workers and for committed steps."""

from __future__ import annotations

from .common import Event, Range, Record, SlotNotFinite


class ShardsPlanned(Event, frozen=True, tag="shards.planned"):
    """Announces which micro-batches of each training step each worker computes.

    The assignment applies to the steps that start with the same `generation` and `version`.
    """

    generation: int
    version: int
    slots: int
    # Contiguous ranges in ring order that cover `[0, slots)`.
    ranges: tuple[Range, ...]
    reason: str = ""
    # Each worker's measured relative speed, if the assignment is based on speed. A typical worker
    # has 1.0.
    speeds: dict[str, float] = {}


class StepsCommitted(Event, frozen=True, tag="shards.committed"):
    """The steps `first` to `last` (inclusive) completed with the same micro-batch assignment.

    These events record which samples each step used. The worker that computes the first micro-batch
    publishes them.
    """

    # ID of the run that committed the steps.
    run: str
    # Index of the first of these steps. The steps of a run are numbered from 0.
    first: int
    # Index of the last of these steps (inclusive).
    last: int
    # Generation of the membership that committed the steps.
    generation: int
    # The slots that each worker computed, including after recovery. Covers `[0, slots)`.
    ranges: tuple[Range, ...]
    # Number of slots (micro-batches) per step, across all workers.
    slots: int
    # One 64-bit rolling hash per step, which covers all all-reduce results so far and is equal on
    # all workers.
    chains: tuple[int, ...] = ()
    # Mean loss of the last of these steps, over all micro-batches.
    loss: float | None = None
    # Number of micro-batches in these steps that were recomputed after a failure.
    computed_again: int = 0
    # The steps without an optimizer update, whose gradients were accumulated into the next step.
    accumulated: tuple[int, ...] = ()
    # The number of micro-batches in these steps that a second worker recomputed, and that passed
    # the check.
    compared: int = 0
    # A histogram of step durations, which maps each bucket of `sampling.step_time_histogram` to a
    # number of steps. The first step after a membership change is not counted.
    times: dict[int, int] = {}
    # Total duration of the steps that are counted in `times`.
    seconds: float = 0.0
    # Seconds from the commit of the last of these steps to the publication, or 0 if unknown.
    age: float = 0.0
    # Global means of the metrics that the script logged in the last step.
    metrics: dict[str, float] = {}
    # The script's sampler orders for the epochs that start in these steps.
    orders: tuple[OrderDrawn, ...] = ()


class OrderDrawn(Record, frozen=True):
    """A summary of the sample order that the script's sampler produced for one epoch."""

    run: str  # ID of the run.
    epoch: int  # Index of the epoch, starting at 0.
    worker: str  # The worker that reported the order.
    digest: int  # Digest of the whole order, equal on all workers.
    batches: int  # Number of micro-batches in the epoch.
    samples: int  # Number of samples in the epoch, including repeats.
    distinct: int  # Number of distinct samples, or -1 if unknown.


class StepNotFinite(Event, frozen=True, tag="shards.not_finite"):
    """Reports that the gradient or loss of a training step contains NaN or Inf.

    The worker that computes the first micro-batch publishes this event at most once per second.
    """

    run: str
    step: int
    generation: int
    slots: tuple[SlotNotFinite, ...]
    loss: float | None = None  # Mean loss of the step over all micro-batches.
    steps: int = 1  # Number of non-finite steps since the previous event, including this step.
