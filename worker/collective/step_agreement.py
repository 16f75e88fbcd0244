"""What a step agrees on besides its gradient: its last piece, merged along the ring, made final by the last active.

Each active adds its wishes (`merge`, commutative); the last one settles them (`settle`, pure), and what it settles
travels to everybody with the result. So these agreements need no service and no extra message.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Mapping, Sequence

import msgspec

from reknit.events import Range
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import WireError
from reknit.sampling import micro_batch_assignment
from reknit.sampling.stream_position import LaneNote

from . import redundant_computation as audit
from .means import Sums, add, means
from .redundant_computation import AGREED, Try, Verdict

NEVER = 1 << 62
"""A step that no script has begun with."""


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """A plan of the shards service: who computes which slots; ordered by (generation, version)."""

    generation: int
    version: int
    ranges: tuple[Range, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class SlotNote:
    """What a computed slot has to say besides its gradient."""

    slot: int  # number of the slot
    # name -> (sum, weight); the global mean is the sum of sums over the sum of weights, in slot order.
    metrics: Sums = dataclasses.field(default_factory=dict)
    nonfinite: tuple[int, ...] = ()  # sample ids of the slot if its gradient or loss holds NaN or Inf, else empty
    lane: LaneNote | None = None  # of a stream, if there is something to say
    goes_on: bool = False  # the optimizer's step takes another round of slots after this one


class StepRequests(msgspec.Struct, frozen=True, omit_defaults=True):
    """What actives ask for, and tell, while a step is reduced."""

    plan: Plan | None = None  # newest plan heard
    leaving: frozenset[str] = frozenset()  # workers that want no slots from the next step on
    checkpoint: str = ""  # id of a checkpoint to take after this step, "" for none
    ledger: int = -1  # last step whose ledger record is known to be stored, -1 for none
    chain: int = 0  # result chain of the step before, as the first active has it; everybody compares it with its own
    # digest of the parameters that the step was computed with, as the first active has it; 0: not told.
    weights: int = 0
    notes: tuple[SlotNote, ...] = ()  # of computed slots, in slot order
    switch: int = 0  # generation of the newest planned world heard, 0 for none
    fed: bool = False  # somebody outside the ring learns from here
    stopping: bool = False  # the job was asked to stop
    # digest of the optimizers' tensors likewise, in a step before which a checkpoint was taken; 0: not told.
    state: int = 0
    sent: int = 0  # digest of the partial sums as the worker before sent them; it is the receiver's to compare
    unsaved: bool = False  # one of those that leave waits for a last checkpoint, should nobody stay
    tries: tuple[Try, ...] = ()  # what came of slots that several workers compute, to compare (`audit`)
    away: frozenset[str] = frozenset()  # workers whose scripts have left the loop: there is nothing in their slots
    # of those that left it unasked, the first step that the oldest one's script has gone through.
    left_since: int = NEVER
    runs_since: int = NEVER  # the same of those that are in the loop
    unwritten: bool = False  # one of them waits until a checkpoint is on disk, should too few nodes stay to go on
    offline: bool = False  # A worker cannot reach the broker, so the checkpoint service cannot commit checkpoints.
    offline_checkpoint: str = ""  # Replaces `checkpoint` if `offline` is set.


class Settled(msgspec.Struct, frozen=True, omit_defaults=True):
    """What holds for everybody from the next step on."""

    owners: tuple[Range, ...]  # slots of the next step, contiguous in ring order; empty only with `stop`
    leaving: frozenset[str] = frozenset()  # workers whose wish to leave is granted: they have no slots any more
    checkpoint: str = ""  # take this checkpoint of the state after this step
    ledger: int = -1  # ledger records up to this step may be forgotten
    stop: bool = False  # everybody leaves after this step
    # chain, weights, state: as in the wishes.
    chain: int = 0
    weights: int = 0
    switch: int = 0  # the ring is left for that of this generation after this step; 0: it goes on
    metrics: Mapping[str, float] = {}  # global means of what the slots' notes tell
    # (slot, sample ids) of slots whose gradient or loss was not finite.
    nonfinite: tuple[tuple[int, tuple[int, ...]], ...] = ()
    after: int = 0  # result chain after this step, as the last active has it: who got another result was sent it wrong
    state: int = 0
    # what came of slots that several workers computed. If it does not commit, nothing else here counts.
    audit: Verdict = AGREED
    # as in the wishes; if there are any, nothing is committed: `owners` are those of the same step.
    away: frozenset[str] = frozenset()
    over: bool = False  # the run ends with the state before this step
    lanes: tuple[tuple[int, LaneNote], ...] = ()  # (slot, what it has to say of its lane)
    weights_of_metrics: tuple[float, ...] = ()  # what the means in `metrics` are means over, in their order
    goes_on: bool = False  # no optimizer steps after this step: its gradient is added to that of the next
    offline: bool = False  # A worker could not reach the broker in this step.


def merge(a: StepRequests, b: StepRequests) -> StepRequests:
    """Join two sets of wishes with equal chains and weights, of different slots; the order does not matter."""
    candidates = [p for p in (a.plan, b.plan) if p is not None]
    newest = max(candidates, key=lambda p: (p.generation, p.version), default=None)
    return StepRequests(
        plan=newest,
        leaving=a.leaving | b.leaving,
        checkpoint=max(a.checkpoint, b.checkpoint),
        ledger=max(a.ledger, b.ledger),
        chain=a.chain,
        weights=a.weights,
        state=a.state,
        notes=tuple(sorted((*a.notes, *b.notes), key=lambda note: note.slot)),
        switch=min(a.switch, b.switch),  # only a world that all actives have heard of
        fed=a.fed or b.fed,
        stopping=a.stopping or b.stopping,
        unsaved=a.unsaved or b.unsaved,
        tries=(*a.tries, *b.tries),
        away=a.away | b.away,
        left_since=min(a.left_since, b.left_since),
        runs_since=min(a.runs_since, b.runs_since),
        unwritten=a.unwritten or b.unwritten,
        offline=a.offline or b.offline,
        offline_checkpoint=max(a.offline_checkpoint, b.offline_checkpoint),
    )


def settle(
    wishes: StepRequests,
    owners: Sequence[Range],
    slots: int,
    *,
    generation: int,
    ring: Sequence[str],
    current: Collection[str],
    used: int | None = None,  # slots of the step that hold samples; all by default
    short: Callable[[Collection[str]], bool] = lambda _staying: False,
) -> Settled:
    """Decide the next step's owners and what else was asked.

    A plan counts only if it is of this generation, covers all slots and names live, current members in ring order;
    else the owners stay. Leaving workers lose their slots to the others. If all leave, the run stops after this step;
    but unless the job is to stop, the last who have the state do not leave before those who learn, in the ring or
    beside it, have it too, nor, for as long as they say so, before a last checkpoint is asked for. Where the others are
    too few to go on, whoever leaves stays until a checkpoint is on disk: they may be told to leave as well, or killed.

    Args:
        current: members that had the state at the roll call. (A plan may name others: the shards service has heard that
            they caught up.)
        short: says of those of the ring that stay whether they are too few to go on.
    """
    ranges = tuple(owners)
    if wishes.plan is not None and fits(wishes.plan, slots, generation, ring, ring):
        ranges = wishes.plan.ranges
    busy = [r.worker for r in ranges if r.end > r.first]
    staying = [w for w in busy if w not in wishes.leaving]
    if not staying and not wishes.stopping:  # a run that stops needs nobody to go on
        staying = [w for w in ring if w in current and w not in wishes.leaving]
    learns = wishes.fed or any(w not in current and w not in wishes.leaving for w in ring)
    checkpoint = wishes.offline_checkpoint if wishes.offline else wishes.checkpoint
    # Without the broker no request can arrive. The workers save the last step on their own when they stop.
    waits = wishes.unsaved and not checkpoint and not wishes.offline
    ended = sum(note.lane is not None and note.lane.ended for note in wishes.notes) == slots  # an epoch of a stream
    goes_on = not ended and any(note.goes_on for note in wishes.notes)
    stop = not staying and not goes_on and (wishes.stopping or not (learns or waits))
    if stop:
        ranges = ()
    elif not staying or (
        wishes.unwritten and not wishes.stopping and short([w for w in ring if w not in wishes.leaving])
    ):
        wishes = msgspec.structs.replace(wishes, leaving=frozenset())
    elif len(staying) < len(busy) or not set(staying) <= set(busy):
        ranges = micro_batch_assignment.split(slots, staying)
    metrics = add(note.metrics for note in wishes.notes)
    return Settled(
        owners=tuple(r for r in ranges if r.end > r.first),
        leaving=wishes.leaving,
        # the last checkpoint of a run that stops is that of its last step
        checkpoint=checkpoint if stop or not (wishes.stopping or goes_on) else "",
        ledger=wishes.ledger,
        stop=stop,
        chain=wishes.chain,
        weights=wishes.weights,
        state=wishes.state,
        switch=wishes.switch if wishes.switch > generation and not stop else 0,
        metrics=means(metrics),
        weights_of_metrics=tuple(weight for _, weight in metrics.values()),
        goes_on=goes_on,
        offline=wishes.offline,
        nonfinite=tuple((note.slot, note.nonfinite) for note in wishes.notes if note.nonfinite),
        lanes=tuple((note.slot, note.lane) for note in wishes.notes if note.lane is not None),
        audit=audit.weigh(
            wishes.tries, [r.worker for r in owners if r.first < min(r.end, slots if used is None else used)]
        ),
    )


def fits(plan: Plan, slots: int, generation: int, ring: Sequence[str], current: Collection[str]) -> bool:
    """True if the plan may be used on this ring: its generation, all slots, current members, in ring order."""
    order = {worker: place for place, worker in enumerate(ring)}
    busy = [r.worker for r in plan.ranges if r.end > r.first]
    return (
        plan.generation == generation
        and micro_batch_assignment.covers(plan.ranges, slots)
        and all(w in order and w in current for w in busy)
        and [order[w] for w in busy] == sorted(order[w] for w in busy)
        and len(set(busy)) == len(busy)
    )


# ------------------------------------------------------------------------------------------------------------- bytes

_HEADS = {kind: msgpack_codec.pack([kind.__name__.lower(), None])[:-1] for kind in (StepRequests, Settled)}
"""A control piece is the pair of its kind and itself: the bytes before the latter."""


def encode(control: StepRequests | Settled) -> bytes:
    """Bytes of the control piece."""
    return _HEADS[type(control)] + msgpack_codec.encode(control)


def decode(data: bytes) -> StepRequests | Settled:
    """Decode a control piece. Raises WireError: the bytes are not a control piece."""
    for kind, head in _HEADS.items():
        if data.startswith(head):
            return msgpack_codec.decode(data[len(head) :], kind)
    raise WireError("not a control piece")


def relieved(worker: str, settled: Settled, owners: Sequence[Range]) -> bool:
    """True if a worker may go: its wish is granted, and one who stays has computed the step of these `owners`.

    That it has been given slots is not enough. Without slots it had no voice, and may be on its way out itself.
    """
    return worker in settled.leaving and any(one.worker not in settled.leaving for one in owners)
