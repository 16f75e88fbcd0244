"""The control message that ends each all-reduce, in which the workers agree on the next step.

Each worker that computed micro-batches adds its requests to the message (`merge`). The worker that
computed the last micro-batch derives a decision from them (`decide`), which is sent to all workers
with the all-reduce result. No external service or additional round trip is needed.

All functions are pure. The field names and the names of the two message classes are part of the
wire format.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Collection, Mapping, Sequence

import msgspec

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit.events import Range
from reknit.job.sampling import micro_batch_assignment
from reknit.job.sampling.stream_position import LaneNote

from . import redundant_computation as audit
from .means import Sums, add, means
from .redundant_computation import AGREED, AuditAttempt, AuditVerdict

NEVER = 1 << 62
"""A step number that is greater than any real one."""


@dataclasses.dataclass(frozen=True, slots=True)
class SlotPlan:
    """An assignment of micro-batch slots to workers."""

    generation: int
    version: int
    ranges: tuple[Range, ...]

    @property
    def revision(self) -> tuple[int, int]:
        """The key that orders plans from the earliest to the latest."""
        return self.generation, self.version


def nonempty_ranges(ranges: Sequence[Range]) -> tuple[Range, ...]:
    """Return the ranges of an assignment that contain slots."""
    return tuple(owner for owner in ranges if owner.first < owner.end)


def busy_workers(ranges: Sequence[Range], used: int | None = None) -> list[str]:
    """Return the workers that own slots. With `used`, only that many leading slots count."""
    owners = nonempty_ranges(ranges)
    return [owner.worker for owner in owners if used is None or owner.first < used]


@dataclasses.dataclass(frozen=True, slots=True)
class SlotNote:
    """The outputs of a micro-batch other than its gradient, such as its metrics."""

    slot: int
    # The global mean is the total of the sums divided by the total of the weights, both in slot
    # order.
    metrics: Sums = dataclasses.field(default_factory=dict)
    # The slot's sample IDs if its gradient or loss is not finite.
    nonfinite: tuple[int, ...] = ()
    # The progress of the slot's stream partition, if it needs reporting.
    lane: LaneNote | None = None
    # The optimizer step accumulates another round of slots after this one.
    accumulates: bool = False


class SaveActivity(enum.IntEnum):
    """What a worker is doing for the checkpoints in progress.

    The activity of a ring is the maximum.
    """

    IDLE = 0
    COMMITTING = 1
    WRITING = 2


class SaveStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """What some workers know about the run's checkpoints, identified by their step counts."""

    # The latest checkpoint that was started.
    taken: int = 0
    # The latest checkpoint that was committed.
    saved: int = 0
    # A leaving worker waits until this many steps are saved, in case too few nodes remain.
    awaited: int = 0
    is_due: bool = False
    activity: SaveActivity = SaveActivity.IDLE

    def merge(self, other: SaveStatus) -> SaveStatus:
        """Combine two statuses.

        A new worker that has missed the latest checkpoint cannot make the next one due.
        """
        taken, is_due = max((self.taken, self.is_due), (other.taken, other.is_due))
        return SaveStatus(
            taken=taken,
            saved=max(self.saved, other.saved),
            awaited=max(self.awaited, other.awaited),
            is_due=is_due,
            activity=max(self.activity, other.activity),
        )


class StepRequests(msgspec.Struct, frozen=True, omit_defaults=True):
    """The requests and digests that the workers add to the control message."""

    # The latest plan that a worker has received.
    plan: SlotPlan | None = None
    # The workers that want no slots from the next step on.
    leaving: frozenset[str] = frozenset()
    saving: SaveStatus = SaveStatus()
    # The latest step whose ledger record is known to be stored.
    ledger: int = -1
    # The first owner's rolling hash before this step. Each worker compares it with its own.
    chain: int = 0
    # The first owner's digest of the weights, or 0.
    weights: int = 0
    # In slot order.
    notes: tuple[SlotNote, ...] = ()
    # The generation of a graceful change that all of these workers have received, or 0.
    switch: int = 0
    # A worker outside the ring is syncing from one of these workers.
    has_joining_worker: bool = False
    # The job was asked to stop.
    stopping: bool = False
    # The first owner's digest of the optimizers' tensors if a checkpoint was taken before this
    # step, or 0.
    state: int = 0
    # The digest of the partial sums that the previous worker has sent.
    sent: int = 0
    # The results of the redundant computation.
    attempts: tuple[AuditAttempt, ...] = ()
    # All of these workers expect bitwise identical gradients in `attempts`.
    exact_gradients: bool = True
    # The workers whose scripts have left the loop. Their slots are empty.
    left_loop: frozenset[str] = frozenset()
    # The earliest step at which one of the scripts that have left on their own had entered the
    # loop.
    left_since: int = NEVER
    # The earliest step at which a script that is still in the loop had entered it.
    runs_since: int = NEVER
    # A worker's connections to the reduction servers have changed.
    servers: bool = False
    # The digests of a micro-batch, for a joining worker to reproduce.
    reference: AuditAttempt | None = None


class StepDecision(msgspec.Struct, frozen=True, omit_defaults=True):
    """The workers' joint decision at the end of a step, such as to take a checkpoint or to stop.

    Checkpoints store it as part of `Committed`, so its encoded field names must not change.
    """

    # The assignment of the next step, in ring order. It is empty if the run ends.
    owners: tuple[Range, ...]
    # The workers whose request to leave is granted. They have no slots.
    leaving: frozenset[str] = frozenset()
    # The owners of this step save the state after it.
    checkpoint: bool = False
    # Copied from the requests.
    saving: SaveStatus = SaveStatus()
    # The ledger records up to this step are stored.
    ledger: int = -1
    # All workers leave after this step.
    stop: bool = False
    # `chain`, `weights` and `state` are copied from the requests.
    chain: int = 0
    weights: int = 0
    # The generation that the workers switch to after this step, or 0.
    switch: int = 0
    # The global means of the slots' metrics.
    metrics: Mapping[str, float] = {}
    # The index and the sample IDs of each slot whose gradient or loss is not finite.
    nonfinite: tuple[tuple[int, tuple[int, ...]], ...] = ()
    # The last owner's rolling hash after this step. It detects a result that was corrupted in
    # transit.
    after: int = 0
    state: int = 0
    # If this verdict does not commit, all other fields must be ignored.
    audit: AuditVerdict = AGREED
    # See `StepRequests`. If this is not empty, the step is not committed, and `owners` applies to
    # its repetition.
    left_loop: frozenset[str] = msgspec.field(default=frozenset(), name="away")
    # The run ends with the state before this step.
    ends_run: bool = msgspec.field(default=False, name="over")
    # Each slot's note on its stream partition.
    lanes: tuple[tuple[int, LaneNote], ...] = ()
    # The total weight of each metric, in the order of `metrics`.
    weights_of_metrics: tuple[float, ...] = ()
    # The optimizer does not step yet. This gradient is added to the next one.
    accumulates: bool = msgspec.field(default=False, name="goes_on")
    # The workers agree on the reduction servers again before the next all-reduce.
    servers: bool = False
    # See `StepRequests`.
    reference: AuditAttempt | None = None

    @property
    def commits(self) -> bool:
        """Whether the step is committed. If it is not, the step is repeated or the run ends."""
        return self.audit.commits and not self.left_loop


class Committed(msgspec.Struct, frozen=True):
    """The metadata of a committed step.

    Checkpoints store it, so its encoded field names must not change.
    """

    step: int
    generation: int
    owners: tuple[Range, ...]  # The assignment that the step was computed with.
    decision: StepDecision = msgspec.field(name="settled")
    chain: int  # The rolling hash after this step.
    computed_again: int  # The number of slots that changed owners in a recovery.
    dead: int = 0  # The number of members of that generation that the ring bypassed.


def merge(left: StepRequests, right: StepRequests) -> StepRequests:
    """Combine the control message contributions of two workers.

    `left` must be from the earlier workers in the ring, because the result keeps its digests.
    """
    plans = [plan for plan in (left.plan, right.plan) if plan is not None]
    references = [attempt for attempt in (left.reference, right.reference) if attempt is not None]
    return StepRequests(
        plan=max(plans, key=lambda plan: plan.revision, default=None),
        leaving=left.leaving | right.leaving,
        saving=left.saving.merge(right.saving),
        ledger=max(left.ledger, right.ledger),
        chain=left.chain,
        weights=left.weights,
        state=left.state,
        notes=tuple(sorted((*left.notes, *right.notes), key=lambda note: note.slot)),
        # All active workers must have received the generation.
        switch=min(left.switch, right.switch),
        has_joining_worker=left.has_joining_worker or right.has_joining_worker,
        stopping=left.stopping or right.stopping,
        attempts=(*left.attempts, *right.attempts),
        exact_gradients=left.exact_gradients and right.exact_gradients,
        left_loop=left.left_loop | right.left_loop,
        left_since=min(left.left_since, right.left_since),
        runs_since=min(left.runs_since, right.runs_since),
        servers=left.servers or right.servers,
        reference=min(references, key=lambda attempt: attempt.slot, default=None),
    )


def decide(
    requests: StepRequests,
    owners: Sequence[Range],
    slots: int,
    *,
    generation: int,
    ring: Sequence[str],
    current: Collection[str],
    used: int | None = None,  # The number of slots that contain samples. By default all slots do.
    too_few: Callable[[Collection[str]], bool] = lambda _staying: False,
) -> StepDecision:
    """Assign the slots of the next step, and grant or defer the workers' other requests.

    A new assignment from the shards service is used only if it `is_applicable`. The slots of
    leaving workers go to the remaining workers. If all workers leave, the run stops after this
    step. Unless the job was asked to stop, leaving is deferred in two cases: a syncing worker still
    needs the state, or too few workers would remain and the state is not saved yet.

    Args:
        current: The workers that were up to date in the recovery handshake. Others may have caught
            up since.
        too_few: Returns whether the given remaining workers are too few to continue.
    """
    ranges = tuple(owners)
    if requests.plan is not None and is_applicable(requests.plan, slots, generation, ring, ring):
        ranges = requests.plan.ranges

    # Find the workers that take the slots. Up-to-date idle ones replace the busy ones if those all
    # leave.
    remaining = [worker for worker in ring if worker not in requests.leaving]
    busy = busy_workers(ranges)
    staying = [worker for worker in busy if worker not in requests.leaving]
    if not staying and not requests.stopping:  # A stopping run needs no successors.
        staying = [worker for worker in remaining if worker in current]

    accumulates = _accumulates(requests.notes, slots)
    stop = False
    if not staying and not accumulates:
        is_syncing = any(worker not in current for worker in remaining)
        is_state_needed = requests.has_joining_worker or is_syncing
        stop = requests.stopping or not is_state_needed

    saving = requests.saving
    leaving = requests.leaving
    is_due = saving.is_due
    is_awaited = saving.awaited > saving.saved and not requests.stopping
    must_save_first = is_awaited and too_few(remaining)
    if stop:
        ranges = ()
    elif not staying or must_save_first:
        # Defer all leaves, and start the checkpoint that a leaving worker waits for.
        leaving = frozenset()
        if saving.awaited > saving.taken:
            is_due = True
    elif staying != busy:
        ranges = micro_batch_assignment.split(slots, staying)

    # A run that stops saves its final state in any case.
    is_ending = stop or requests.stopping
    can_save = saving.activity is SaveActivity.IDLE and not accumulates
    switch = 0
    if requests.switch > generation and not stop:
        switch = requests.switch

    metrics = add(note.metrics for note in requests.notes)
    voters = busy_workers(owners, used)
    return StepDecision(
        owners=nonempty_ranges(ranges),
        leaving=leaving,
        checkpoint=is_due and can_save and not is_ending,
        saving=saving,
        ledger=requests.ledger,
        stop=stop,
        chain=requests.chain,
        weights=requests.weights,
        state=requests.state,
        switch=switch,
        metrics=means(metrics),
        weights_of_metrics=tuple(weight for _, weight in metrics.values()),
        accumulates=accumulates,
        servers=requests.servers,
        reference=requests.reference,
        nonfinite=tuple((note.slot, note.nonfinite) for note in requests.notes if note.nonfinite),
        lanes=tuple((note.slot, note.lane) for note in requests.notes if note.lane is not None),
        audit=audit.evaluate(requests.attempts, voters, exact_gradients=requests.exact_gradients),
    )


def _accumulates(notes: Sequence[SlotNote], slots: int) -> bool:
    """Return whether another round of slots follows. The end of a stream's epoch prevents that."""
    ended = [note for note in notes if note.lane is not None and note.lane.ended]
    if len(ended) == slots:
        return False
    return any(note.accumulates for note in notes)


def is_applicable(
    plan: SlotPlan, slots: int, generation: int, ring: Sequence[str], current: Collection[str]
) -> bool:
    """Return whether an assignment is valid for this generation, its workers and their order."""
    if plan.generation != generation:
        return False
    if not micro_batch_assignment.covers(plan.ranges, slots):
        return False

    # Each busy worker must be an up-to-date member, and must occur once and in ring order.
    busy = busy_workers(plan.ranges)
    eligible = set(busy).intersection(current)
    return busy == [worker for worker in ring if worker in eligible]


# ------------------------------------------------------------------------------------ Serialization

_HEADS = {
    kind: msgpack_codec.pack([kind.__name__.lower(), None])[:-1]
    for kind in (StepRequests, StepDecision)
}
"""The prefix of each kind of control message, which is encoded as the pair of its kind and its
content.
"""


def encode(control: StepRequests | StepDecision) -> bytes:
    """Serialize a control message."""
    return _HEADS[type(control)] + msgpack_codec.encode(control)


def decode(data: bytes) -> StepRequests | StepDecision:
    """Deserialize a control message. Raises `WireError` if the data is invalid."""
    for kind, prefix in _HEADS.items():
        if data.startswith(prefix):
            return msgpack_codec.decode(data[len(prefix) :], kind)
    raise WireError("not a control message")


def can_exit(worker: str, decision: StepDecision, owners: Sequence[Range]) -> bool:
    """Return whether a worker's request to leave was granted, and an active worker remains.

    The remaining worker must be in `owners`, the workers that computed micro-batches in this step.
    An idle worker does not count, because it cannot add requests to the control message and may
    also be about to leave.
    """
    if worker not in decision.leaving:
        return False
    return any(owner.worker not in decision.leaving for owner in owners)
