"""The control message that ends each all-reduce, in which the workers agree on the next step.

An *owner* is a worker that computes micro-batches in a step. Each owner adds its requests to the
message (`merge`). The last owner derives a decision from them (`decide`), which is sent to all
workers with the all-reduce result. No external service or additional round trip is needed.

For example, the workers a and b own the micro-batch indices (*slots*) 0-1 and 2-3, and a receives
SIGTERM. Worker a sends `StepRequests` with itself in `leaving`. Worker b merges its own requests,
and sends a `StepDecision` whose `owners` assign all four slots of the next step to b.

Workers can end their participation in three ways::

    Cause                        StepRequests   StepDecision                  Step is committed
    A worker leaves gracefully   leaving        leaving, and possibly stop    yes
    The job is asked to stop     stopping       stop, once all owners leave   yes
    A script exits its loop      left_loop      left_loop, possibly ends_run  no

All functions are pure. The encoded field names and the names of the two message classes are part of
the wire format. So are the defaults, which the encoding omits: a digest of 0 was not computed.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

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
        if self.taken == other.taken:
            is_due = self.is_due or other.is_due
        else:
            is_due = self.is_due if self.taken > other.taken else other.is_due
        return SaveStatus(
            taken=max(self.taken, other.taken),
            saved=max(self.saved, other.saved),
            awaited=max(self.awaited, other.awaited),
            is_due=is_due,
            activity=max(self.activity, other.activity),
        )


class StepRequests(msgspec.Struct, frozen=True, omit_defaults=True):
    """The requests and digests of the *contributors*: the owners that the message has passed.

    The fields serve these purposes::

        Assignment     plan, switch_generation, servers_changed
        Leaving        leaving, stopping, has_joining_worker
        Loop exits     left_loop, left_since, runs_since
        Durability     saving, ledger_stored
        Verification   chain, *_digest, attempts, exact_gradients, reference
        Slot outputs   notes

    A new field needs a rule in `merge`, which would otherwise reset it to its default.
    """

    # The latest plan that a worker has received.
    plan: SlotPlan | None = None
    # The workers that want no slots from the next step on.
    leaving: frozenset[str] = frozenset()
    saving: SaveStatus = SaveStatus()
    # The latest step whose ledger record is known to be stored.
    ledger_stored: int = msgspec.field(default=-1, name="ledger")
    # The first owner's rolling hash before this step. Each worker compares it with its own.
    chain: int = 0
    # The first owner's digest of the weights, or 0.
    weights_digest: int = msgspec.field(default=0, name="weights")
    # In slot order.
    notes: tuple[SlotNote, ...] = ()
    # The generation of a graceful membership change that all contributors have received, or 0.
    switch_generation: int = msgspec.field(default=0, name="switch")
    # A worker outside the ring is syncing from a contributor.
    has_joining_worker: bool = False
    # The job was asked to stop.
    stopping: bool = False
    # The first owner's digest of the optimizers' tensors if a checkpoint was taken before this
    # step, or 0.
    optimizer_digest: int = msgspec.field(default=0, name="state")
    # The digest of the partial sums that the previous worker has sent.
    sent_digest: int = msgspec.field(default=0, name="sent")
    # The results of the redundant computation.
    attempts: tuple[AuditAttempt, ...] = ()
    # All contributors expect bitwise identical gradients in `attempts`.
    exact_gradients: bool = True
    # The workers whose scripts have left the loop. Their slots are empty.
    left_loop: frozenset[str] = frozenset()
    # A script that leaves the loop ends the run only if no remaining script has run for longer. If
    # a replacement that entered at step 50 breaks out while a script from step 0 continues,
    # `left_since` is 50 and `runs_since` is 0, so the run continues.
    # The earliest entry step of the scripts that have left the loop by themselves.
    left_since: int = NEVER
    # The earliest entry step of the scripts that are still in the loop.
    runs_since: int = NEVER
    # A worker's connections to the reduction servers have changed.
    servers_changed: bool = msgspec.field(default=False, name="servers")
    # The digests of a micro-batch, for a joining worker to reproduce.
    reference: AuditAttempt | None = None


class StepDecision(msgspec.Struct, frozen=True, omit_defaults=True):
    """The workers' joint decision at the end of a step, such as to take a checkpoint or to stop.

    Check `commits` first. It is false if redundant computation has found a mismatch (`audit`), or
    if a script has left its loop, for example with ``break`` (`left_loop`). A committed step is the
    last step of the run if `stop` is set.

    The other fields serve these purposes::

        Next step      owners, leaving, switch_generation, servers_changed, accumulates, ends_run
        Durability     checkpoint, saving, ledger_stored
        Verification   chain, chain_after, *_digest, reference
        Slot outputs   metrics, weights_of_metrics, nonfinite, lanes

    `decide` returns the decision for a step that no script has left. The ring protocol sets
    `left_loop` and `ends_run`, and the transport sets `chain_after`.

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
    ledger_stored: int = msgspec.field(default=-1, name="ledger")
    # All workers leave after this step.
    stop: bool = False
    # `chain`, `weights_digest` and `optimizer_digest` are copied from the requests.
    chain: int = 0
    weights_digest: int = msgspec.field(default=0, name="weights")
    # The generation that the workers switch to after this step, or 0.
    switch_generation: int = msgspec.field(default=0, name="switch")
    # The global means of the slots' metrics.
    metrics: Mapping[str, float] = {}
    # The index and the sample IDs of each slot whose gradient or loss is not finite.
    nonfinite: tuple[tuple[int, tuple[int, ...]], ...] = ()
    # The last owner's rolling hash after this step. It detects a result that was corrupted in
    # transit.
    chain_after: int = msgspec.field(default=0, name="after")
    optimizer_digest: int = msgspec.field(default=0, name="state")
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
    servers_changed: bool = msgspec.field(default=False, name="servers")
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
    `sent_digest` is omitted, because it covers one link, and each sender sets it again.
    """
    plans = [plan for plan in (left.plan, right.plan) if plan is not None]
    references = [attempt for attempt in (left.reference, right.reference) if attempt is not None]
    return StepRequests(
        plan=max(plans, key=lambda plan: plan.revision, default=None),
        leaving=left.leaving | right.leaving,
        saving=left.saving.merge(right.saving),
        ledger_stored=max(left.ledger_stored, right.ledger_stored),
        chain=left.chain,
        weights_digest=left.weights_digest,
        optimizer_digest=left.optimizer_digest,
        notes=tuple(sorted((*left.notes, *right.notes), key=lambda note: note.slot)),
        # All active workers must have received the generation.
        switch_generation=min(left.switch_generation, right.switch_generation),
        has_joining_worker=left.has_joining_worker or right.has_joining_worker,
        stopping=left.stopping or right.stopping,
        attempts=(*left.attempts, *right.attempts),
        exact_gradients=left.exact_gradients and right.exact_gradients,
        left_loop=left.left_loop | right.left_loop,
        left_since=min(left.left_since, right.left_since),
        runs_since=min(left.runs_since, right.runs_since),
        servers_changed=left.servers_changed or right.servers_changed,
        reference=min(references, key=lambda attempt: attempt.slot, default=None),
    )


def decide(
    requests: StepRequests,
    owners: Sequence[Range],
    slots: int,
    *,
    generation: int,
    ring: Sequence[str],
    up_to_date_workers: Collection[str],
    used: int | None = None,
    too_few: Callable[[Collection[str]], bool] = lambda _remaining: False,
) -> StepDecision:
    """Assign the slots of the next step, and grant or defer the workers' other requests.

    A new assignment from the shards service is used only if it `is_applicable`.

    Args:
        requests: The merged requests of all owners.
        owners: The assignment with which this step was computed.
        slots: The number of slots in a step.
        generation: The generation of the ring.
        ring: All members in ring order, including those without slots.
        up_to_date_workers: The workers that were up to date in the recovery handshake. Others may
            have caught up since.
        used: The number of slots that contain samples. By default all slots do.
        too_few: Returns whether the given remaining workers are too few to continue.
    """
    ranges = tuple(owners)
    # A plan may assign slots to any member, because `up_to_date_workers` omits those that have
    # caught up.
    plan = requests.plan
    if plan is not None and is_applicable(plan, slots, generation, ring, eligible_workers=ring):
        ranges = plan.ranges

    accumulates = _accumulates(requests.notes, slots)
    leaves = _decide_leaves(
        requests,
        ranges,
        slots,
        ring=ring,
        up_to_date_workers=up_to_date_workers,
        accumulates=accumulates,
        too_few=too_few,
    )
    switch = 0
    if requests.switch_generation > generation and not leaves.stop:
        switch = requests.switch_generation

    metrics = add(note.metrics for note in requests.notes)
    voters = busy_workers(owners, used)
    return StepDecision(
        owners=nonempty_ranges(leaves.ranges),
        leaving=frozenset() if leaves.are_deferred else requests.leaving,
        checkpoint=not accumulates and _decide_checkpoint(requests, leaves),
        saving=requests.saving,
        ledger_stored=requests.ledger_stored,
        stop=leaves.stop,
        chain=requests.chain,
        weights_digest=requests.weights_digest,
        optimizer_digest=requests.optimizer_digest,
        switch_generation=switch,
        metrics=means(metrics),
        weights_of_metrics=tuple(weight for _, weight in metrics.values()),
        accumulates=accumulates,
        servers_changed=requests.servers_changed,
        reference=requests.reference,
        nonfinite=tuple((note.slot, note.nonfinite) for note in requests.notes if note.nonfinite),
        lanes=tuple((note.slot, note.lane) for note in requests.notes if note.lane is not None),
        audit=audit.evaluate(requests.attempts, voters, exact_gradients=requests.exact_gradients),
    )


class _Leaves(NamedTuple):
    """The answer to the workers' requests to leave."""

    ranges: tuple[Range, ...]  # The assignment of the next step.
    are_deferred: bool = False
    stop: bool = False


def _decide_leaves(
    requests: StepRequests,
    ranges: tuple[Range, ...],
    slots: int,
    *,
    ring: Sequence[str],
    up_to_date_workers: Collection[str],
    accumulates: bool,
    too_few: Callable[[Collection[str]], bool],
) -> _Leaves:
    """Grant or defer all requests to leave, and divide the slots among the next owners."""
    # The busy workers that stay take the slots. If all busy workers leave, the idle workers whose
    # state is up to date take them.
    remaining = [worker for worker in ring if worker not in requests.leaving]
    busy = busy_workers(ranges)
    next_owners = [worker for worker in busy if worker not in requests.leaving]
    if not next_owners and not requests.stopping:  # A stopping run needs no successors.
        next_owners = [worker for worker in remaining if worker in up_to_date_workers]

    deferred = _Leaves(ranges, are_deferred=True)
    if not next_owners:
        # No worker can take the slots, so the run stops, but only after a complete optimizer step.
        if accumulates or _is_state_needed(requests, remaining, up_to_date_workers):
            return deferred
        return _Leaves((), stop=True)

    # If the job will pause without the leaving workers, they stay until the state is saved.
    awaits_save = requests.saving.awaited > requests.saving.saved and not requests.stopping
    if awaits_save and too_few(remaining):
        return deferred
    if next_owners == busy:
        return _Leaves(ranges)
    return _Leaves(micro_batch_assignment.split(slots, next_owners))


def _is_state_needed(
    requests: StepRequests, remaining: Sequence[str], up_to_date_workers: Collection[str]
) -> bool:
    """Return whether a syncing worker needs the leaving workers' state to continue the run."""
    if requests.stopping:
        return False
    is_syncing = any(worker not in up_to_date_workers for worker in remaining)
    return requests.has_joining_worker or is_syncing


def _decide_checkpoint(requests: StepRequests, leaves: _Leaves) -> bool:
    """Return whether to start a checkpoint that is due, or that a leaving worker waits for."""
    if leaves.stop or requests.stopping:
        return False  # A run that stops saves its final state in any case.
    saving = requests.saving
    if saving.activity is not SaveActivity.IDLE:
        return False
    is_awaited = leaves.are_deferred and saving.awaited > saving.taken
    return saving.is_due or is_awaited


def _accumulates(notes: Sequence[SlotNote], slots: int) -> bool:
    """Return whether another round of slots follows. The end of a stream's epoch prevents that."""
    ended = [note for note in notes if note.lane is not None and note.lane.ended]
    if len(ended) == slots:
        return False
    return any(note.accumulates for note in notes)


def can_exit(worker: str, decision: StepDecision, owners: Sequence[Range]) -> bool:
    """Return whether a worker's request to leave was granted, and an active worker remains.

    The remaining worker must be in `owners`, the workers that computed micro-batches in this step.
    An idle worker does not count, because it cannot add requests to the control message and may
    also be about to leave.
    """
    if worker not in decision.leaving:
        return False
    return any(owner.worker not in decision.leaving for owner in owners)


def is_applicable(
    plan: SlotPlan,
    slots: int,
    generation: int,
    ring: Sequence[str],
    eligible_workers: Collection[str],
) -> bool:
    """Return whether an assignment is valid for this generation, its workers and their order."""
    if plan.generation != generation:
        return False
    if not micro_batch_assignment.covers(plan.ranges, slots):
        return False

    # Each busy worker must be an eligible member, and must occur once and in ring order.
    busy = busy_workers(plan.ranges)
    eligible = set(busy).intersection(eligible_workers)
    return busy == [worker for worker in ring if worker in eligible]


# ------------------------------------------------------------------------------------ Serialization

_HEADS: dict[type[StepRequests | StepDecision], bytes] = {
    kind: msgpack_codec.pack([kind.__name__.lower(), None])[:-1]
    for kind in (StepRequests, StepDecision)
}
"""The prefix of each kind of control message, which is encoded as the pair `[kind, content]`.

MessagePack encodes None as one byte, so removing the last byte leaves all that precedes the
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
