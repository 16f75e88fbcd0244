"""The events of ring mode, other than those of a single worker or of the membership."""

from __future__ import annotations

from typing import Literal

from .common import Event, Record
from .worker import LeaseLoopChanged

# --- The ring's connections ---


class RingBroken(Event, frozen=True, tag="ring.broken"):
    """Reports that a worker's connection to a neighbor in the all-reduce ring has failed."""

    worker: str
    incarnation: int
    generation: int
    step: int
    peer: str
    side: Literal["previous", "next"]
    error: str = ""
    # True if the connection could not be established, or if sent data stayed unacknowledged.
    unmade: bool = False
    # The worker closed the link itself because a digest did not match.
    diverged: bool = False


class RingLinked(Event, frozen=True, tag="ring.linked"):
    """A worker has connected to its ring neighbors and agreed with them on how to resume."""

    worker: str
    incarnation: int
    generation: int
    step: int
    link_seconds: float = 0.0
    handshake_seconds: float = 0.0
    decision: str = ""  # A description of how the ring resumes.


class RingRecovered(Event, frozen=True, tag="ring.recovered"):
    """The workers committed their first step after a membership change.

    The worker that computes the first micro-batch of the step publishes this event.
    """

    worker: str
    generation: int
    step: int
    seconds: float  # Time from when this worker detected the failure until the commit.
    computed_again: int = 0  # Number of micro-batches that had to be recomputed.


# --- Steps and evaluations ---


class Range(Record, frozen=True):
    """The micro-batch indices `[first, end)` that one worker computes in a training step."""

    worker: str  # The worker that computes these slots.
    first: int  # Index of the first slot.
    end: int  # Index after the last slot. The range is empty if this equals `first`.


class SlotNotFinite(Record, frozen=True):
    """A micro-batch whose gradient or loss contains NaN or Inf."""

    slot: int
    worker: str  # The worker that computed the micro-batch.
    samples: tuple[int, ...] = ()  # Dataset indices of the samples in the micro-batch.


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


class JobInexact(Event, frozen=True, tag="job.inexact"):
    """The run is no longer bitwise reproducible.

    Either a worker with different numerics was admitted, or the script or its kernels are not
    deterministic.
    """

    run: str
    # The worker whose numerics differ. Empty if redundant computation has found the difference.
    worker: str
    incarnation: int
    node: str
    # Description of the first difference.
    difference: str


class ChaosRequested(Event, frozen=True, tag="job.chaos"):
    """A request to inject a fault into a worker.

    It is ignored unless the job was started with `--allow-chaos`.
    """

    worker: str
    fault: Literal["flip-bit"]
    # The tensors to corrupt: parameters (`weights`), optimizer state (`moments`) or the next
    # all-reduce `result`.
    target: Literal["weights", "moments", "result"] = "weights"
    # Earliest step at which to inject the fault. -1 means immediately.
    at_step: int = -1
    # Index of the bit to flip, counted from the target's first byte. -1 lets the worker choose.
    bit: int = -1


# --- Reduction servers ---


class ReductionServerJoined(Event, frozen=True, tag="reduction.joined"):
    """Offers a reduction server to the workers of a run.

    It replaces an earlier server with the same name.
    """

    run: str
    server: str
    address: str  # `host:port` at which the server accepts the workers' connections.
    pid: int = 0


class ReductionServerLeft(Event, frozen=True, tag="reduction.left"):
    """Reports that a reduction server is draining and accepts no new connections.

    A crash publishes no event.
    """

    run: str
    server: str
    address: str


class ReductionSelected(Event, frozen=True, tag="reduction.selected"):
    """Reports which reduction servers the workers use from now on, and why.

    The first worker publishes it.
    """

    run: str
    # They add equal shares of the gradients. Empty if the workers add the gradients themselves.
    servers: tuple[str, ...]
    reason: str


# --- `reknit.lease`, which distributes independent work items (shards) to workers ---


Spans = tuple[tuple[int, int], ...]
"""Shard numbers as non-overlapping ranges `[first, end)` in ascending order."""


class Taken(Record, frozen=True):
    """The shards that were assigned to a worker together."""

    # Fencing token of the `lease.granted` event, which invalidates earlier holders of the shards.
    token: int
    shards: Spans


class FailedShard(Record, frozen=True):
    """A shard of `reknit.lease` that a worker failed to process, and the reason."""

    number: int
    reason: str
    token: int = 0  # Fencing token under which the worker held the shard.


class Grant(Record, frozen=True):
    """The response to a worker's request for more shards from `reknit.lease`."""

    lease: str
    worker: str
    incarnation: int
    # The granted shards. Empty if no shards remain or the worker is rejected.
    shards: Spans = ()
    # The reason if the worker is rejected.
    refused: str = ""
    # Whether the worker is rejected because of its code, and not because of its items.
    has_other_code: bool = False
    # In the final grant, the first few shards that were marked failed.
    failed: tuple[FailedShard, ...] = ()
    # In the final grant, the total number of shards that were marked failed.
    failed_count: int = 0


class LeaseGranted(Event, frozen=True, tag="lease.granted"):
    """Reports that shards of `reknit.lease` were assigned to workers.

    The event is appended with compare-and-set, so a work item is never assigned to two workers.
    """

    run: str
    token: int  # Fencing token, which counts the `lease.granted` events of the job.
    grants: tuple[Grant, ...]


class ShardsReported(Event, frozen=True, tag="work.reported"):
    """A worker reports the shards that it has processed, and requests more."""

    run: str
    lease: str
    worker: str
    incarnation: int
    done: tuple[Taken, ...] = ()
    failed: tuple[FailedShard, ...] = ()
    # Shards returned unstarted because the worker's current shard is slow.
    returned: tuple[Taken, ...] = ()
    # Number of results published in `results.given` events since the last report.
    results: int = 0
    # Maximum number of additional shards that the worker requests.
    want: int = 0
    # The worker has stopped working on this lease and releases its remaining shards.
    left: bool = False


class ShardsRestored(Event, frozen=True, tag="work.restored"):
    """Repeats a part of a lease's progress from an earlier event log.

    The results precede it in a `results.given` event without a worker.
    """

    run: str  # The run that has made this progress.
    opened: LeaseLoopChanged  # The lease, with the code that has computed the results.
    done: Spans = ()
    failed: tuple[FailedShard, ...] = ()  # They have no tries left.
    results: int = 0  # Their number.
    is_reset: bool = False  # Whether the lease discards its earlier progress.


class LeasesRestored(Event, frozen=True, tag="lease.restored"):
    """Follows the last `work.restored` event of a term, so that shards can be granted."""

    term: int


class ShardsRequeued(Event, frozen=True, tag="work.requeued"):
    """A user's request to retry shards that were marked as failed."""

    lease: str
    shards: tuple[int, ...] = ()  # The shards to retry. Empty means all failed shards.


class ShardResult(Record, frozen=True):
    """The result that the script produced for one shard of `reknit.lease`."""

    number: int
    token: int  # Fencing token under which the worker held the shard.
    value: bytes  # The result, encoded by `worker/leases/value_bytes.py`.


class ResultsPublished(Event, frozen=True, tag="results.given"):
    """Contains the results that a worker produced for shards of `reknit.lease`.

    A result is valid only after the shards service accepts the `work.reported` event that marks its
    work item as done.
    """

    run: str
    lease: str
    worker: str
    incarnation: int
    results: tuple[ShardResult, ...]
