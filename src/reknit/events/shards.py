"""Who computes what, and which steps are committed."""

from __future__ import annotations

from .common import Event, Part, Range, SlotNotFinite


class ShardsPlanned(Event, frozen=True, tag="shards.planned"):
    """Who computes which slots in steps that begin under (generation, version)."""

    generation: int
    version: int
    slots: int
    ranges: tuple[Range, ...]  # in ring order, contiguous, covering [0, slots)
    reason: str = ""
    speeds: dict[str, float] = {}
    """Worker -> how fast it was measured to compute, where the split follows from that; 1: as most do."""


class StepsCommitted(Event, frozen=True, tag="shards.committed"):
    """Ledger records of steps [first, last], all with the same owners; published by the worker that owns slot 0."""

    run: str
    first: int
    last: int
    generation: int
    ranges: tuple[Range, ...]  # who computed which slots (after orphans were taken over); must cover [0, slots)
    slots: int
    chains: tuple[int, ...] = ()
    """One 64-bit result chain a step: chain[t] = xxh3(chain[t-1], reduced result of t). Equal on all workers."""
    loss: float | None = None  # global mean loss of the last of these steps
    computed_again: int = 0
    accumulated: tuple[int, ...] = ()
    """Those after which no optimizer stepped: their gradient is added to that of the next step."""
    compared: int = 0
    """Slots of these steps that two workers computed from their own data, to equal micro-batches and gradients."""
    times: dict[int, int] = {}
    """How many of these steps took how long, commit to commit, by the classes of `sampling.step_times`; the first
    step of a world is in none."""
    seconds: float = 0.0  # what those took in all
    metrics: dict[str, float] = {}  # global means of what the script logged in the last of these steps
    dead: int = 0  # members of the generation that its ring was closed over (`ring.repaired`): more is later
    orders: tuple[OrderDrawn, ...] = ()  # of the epochs that begin in these steps, if a sampler draws them


class OrderDrawn(Part, frozen=True):
    """The sample order that the script's sampler drew for one epoch."""

    run: str
    epoch: int
    worker: str
    digest: int  # of the whole order: equal on all workers
    batches: int  # micro-batches in it
    samples: int  # samples in them, repeated ones counted each time
    distinct: int  # different ones among them; -1: not known


class StepNotFinite(Event, frozen=True, tag="shards.not_finite"):
    """A step's gradient or loss holds NaN or Inf, and where from; at most one a second, by the owner of slot 0."""

    run: str
    step: int
    generation: int
    slots: tuple[SlotNotFinite, ...]
    loss: float | None = None  # global mean loss of the step
    steps: int = 1  # how many such steps there were since the event before, this one included
