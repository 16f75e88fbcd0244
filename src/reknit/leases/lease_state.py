"""One lease: which of its shards are to do, held, done or set aside; what each word of its workers changes. Pure.

A shard is in exactly one of `again`, `todo`, `later`, `held`, `done`, `set_aside`, whatever happens.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping

from reknit.events import FailedShard, Grant, ShardsReported, Spans, WorkerLeasing

from . import ranges

Holder = tuple[str, int]
"""A worker process: its id, and the incarnation that it began with."""


@dataclasses.dataclass(frozen=True, slots=True)
class Held:
    """Shards that a worker was given together, and has neither done nor given back."""

    holder: Holder
    token: int
    shards: Spans
    lapsed: bool = False  # its holder stands still, or is out of sight: its own until somebody else wants them


@dataclasses.dataclass(frozen=True, slots=True)
class Lease:
    """See the module. Shards are given out in the order of the fields: `again`, `todo`, what has lapsed, `later`."""

    opened: WorkerLeasing  # as the first worker of the run opened it
    again: Spans = ()  # given back, or left by a worker that died
    todo: Spans = ()  # nobody had them yet
    later: Spans = ()  # they failed
    held: tuple[Held, ...] = ()
    done: Spans = ()
    set_aside: Spans = ()  # they failed too often
    asked: Mapping[Holder, int] = dataclasses.field(default_factory=dict)  # who waits for how many, in their order
    ahead: frozenset[Holder] = frozenset()  # who asks before it needs more: it takes what others leave at any time
    refused: Mapping[Holder, str] = dataclasses.field(default_factory=dict)  # who means another lease by that name
    failures: Mapping[int, tuple[str, ...]] = dataclasses.field(default_factory=dict)  # why, of those not done
    late: int = 0  # acknowledgements that came too late, or twice, and did not count
    moved: bool = False  # a shard was done in this run

    @property
    def total(self) -> int:
        """All its shards."""
        return self.opened.shards * self.opened.epochs

    @property
    def free(self) -> tuple[Spans, ...]:
        """What can be given out, the first first."""
        return self.again, self.todo, *(held.shards for held in self.held if held.lapsed), self.later

    @property
    def over(self) -> bool:
        """True if nothing is left to do."""
        return ranges.size(self.done) + ranges.size(self.set_aside) == self.total


def first(opened: WorkerLeasing) -> Lease:
    """Return a lease of which nothing is done yet."""
    return Lease(opened, todo=ranges.union(((0, opened.shards * opened.epochs),)))


def difference(opened: WorkerLeasing, other: WorkerLeasing) -> str:
    """Say in what a worker's lease is not the one that was opened under its name; "" if it is."""
    for name, what in (("items", "items"), ("size", "items a shard"), ("epochs", "epochs"), ("shards", "shards")):
        if getattr(opened, name) != getattr(other, name):
            return f"{getattr(opened, name)} {what} there, {getattr(other, name)} here"
    if opened.source and other.source and opened.source != other.source:
        return "other items there than here, or in another order"
    return ""


def given(lease: Lease, grant: Grant, token: int) -> Lease:
    """Take in the answer to one worker; what is not free any more it does not get, nor anything once it has left."""
    holder = grant.worker, grant.incarnation
    if holder not in lease.asked and holder not in lease.ahead:
        return lease
    lease = dataclasses.replace(lease, asked=_without(lease.asked, holder))
    taken = ranges.meet(grant.shards, ranges.union(*lease.free))
    if not taken:
        return lease
    others = (dataclasses.replace(h, shards=ranges.minus(h.shards, taken)) if h.lapsed else h for h in lease.held)
    return dataclasses.replace(
        lease,
        again=ranges.minus(lease.again, taken),
        todo=ranges.minus(lease.todo, taken),
        later=ranges.minus(lease.later, taken),
        held=(*(h for h in others if h.shards), Held(holder, token, taken)),
    )


def reported(lease: Lease, event: ShardsReported) -> Lease:
    """Take in a worker's word; it counts for what it holds by the tokens that it names, and for nothing else."""
    holder = event.worker, event.incarnation
    lease = lapsed(lease, lambda other: other == holder, lapsed=False)  # it is there
    for part in event.done:
        lease, believed = _let_go(lease, holder, part.token, part.shards)
        failures = {n: why for n, why in lease.failures.items() if not ranges.holds(believed, n)}
        late = lease.late + ranges.size(part.shards) - ranges.size(believed)
        done, moved = ranges.union(lease.done, believed), lease.moved or bool(believed)
        lease = dataclasses.replace(lease, done=done, failures=failures, late=late, moved=moved)
    for part in event.returned:
        lease, believed = _let_go(lease, holder, part.token, part.shards)
        lease = put_back(lease, believed)
    for failed in event.failed:
        lease, believed = _let_go(lease, holder, failed.token, ((failed.number, failed.number + 1),))
        if believed:
            lease = blamed(put_back(lease, believed), failed.number, failed.reason)
    if event.returned:
        lease = dataclasses.replace(lease, ahead=lease.ahead - {holder})
    if not event.want:  # what it has asked for before it still waits for
        return lease
    ahead = lease.ahead | {holder} if event.want > 1 else lease.ahead - {holder}
    return dataclasses.replace(lease, asked={**_without(lease.asked, holder), holder: event.want}, ahead=ahead)


def _let_go(lease: Lease, holder: Holder, token: int, shards: Spans) -> tuple[Lease, Spans]:
    """Take shards from who holds them by this token; also returns which these are."""
    for i, held in enumerate(lease.held):
        if (held.holder, held.token) == (holder, token):
            left, believed = ranges.minus(held.shards, shards), ranges.meet(held.shards, shards)
            rest = (dataclasses.replace(held, shards=left),) if left else ()
            return dataclasses.replace(lease, held=(*lease.held[:i], *rest, *lease.held[i + 1 :])), believed
    return lease, ()


def put_back(lease: Lease, shards: Spans) -> Lease:
    """Give shards out again, before all others."""
    return _sorted_out(dataclasses.replace(lease, again=ranges.union(lease.again, shards)))


def blamed(lease: Lease, number: int, why: str) -> Lease:
    """Count a failure of a shard that is not done; who has it meanwhile may go on with it."""
    if ranges.holds(lease.done, number):
        return lease
    return _sorted_out(
        dataclasses.replace(lease, failures={**lease.failures, number: (*lease.failures.get(number, ()), why)})
    )


def _sorted_out(lease: Lease) -> Lease:
    """Let shards that failed wait until all others are given out, and set aside those that failed too often."""
    failed = ranges.meet(ranges.of(lease.failures), ranges.union(lease.again, lease.todo, lease.later))
    if not failed:
        return lease
    tries = lease.opened.tries
    hopeless = ranges.meet(failed, ranges.of(n for n, reasons in lease.failures.items() if len(reasons) >= tries))
    return dataclasses.replace(
        lease,
        again=ranges.minus(lease.again, failed),
        todo=ranges.minus(lease.todo, failed),
        later=ranges.minus(ranges.union(lease.later, failed), hopeless),
        set_aside=ranges.union(lease.set_aside, hopeless),
    )


def left(lease: Lease, gone: Callable[[Holder], bool]) -> tuple[Lease, dict[Holder, int]]:
    """Free what holders had that are gone, or work on it no more; also returns which shard each had begun."""
    begun: dict[Holder, int] = {}
    freed: Spans = ()
    for held in lease.held:
        if gone(held.holder):
            begun.setdefault(held.holder, held.shards[0][0])  # a worker does them in the order of the log
            freed = ranges.union(freed, held.shards)
    lease = dataclasses.replace(
        lease,
        held=tuple(held for held in lease.held if not gone(held.holder)),
        asked={holder: want for holder, want in lease.asked.items() if not gone(holder)},
        ahead=frozenset(holder for holder in lease.ahead if not gone(holder)),
        refused={holder: why for holder, why in lease.refused.items() if not gone(holder)},
    )
    return put_back(lease, freed), begun


def lapsed(lease: Lease, who: Callable[[Holder], bool], *, lapsed: bool) -> Lease:
    """Let others have the shards of holders that stand still or are out of sight; or no more, since they are back.

    Who is away is given none either; it asks again when it is back.
    """
    held = tuple(dataclasses.replace(h, lapsed=lapsed) if who(h.holder) else h for h in lease.held)
    asked = {holder: want for holder, want in lease.asked.items() if not (lapsed and who(holder))}
    ahead = frozenset(holder for holder in lease.ahead if not (lapsed and who(holder)))
    return dataclasses.replace(lease, held=held, asked=asked, ahead=ahead)


def requeued(lease: Lease, numbers: tuple[int, ...]) -> Lease:
    """Try shards once more that were set aside: these, or all."""
    wanted = ranges.meet(lease.set_aside, ranges.of(numbers)) if numbers else lease.set_aside
    failures = {n: why for n, why in lease.failures.items() if not ranges.holds(wanted, n)}
    lease = dataclasses.replace(lease, set_aside=ranges.minus(lease.set_aside, wanted), failures=failures)
    return put_back(lease, wanted)


def why_set_aside(lease: Lease, most: int | None = None) -> tuple[FailedShard, ...]:
    """Return the shards that were set aside, each with how it failed last."""
    some = lease.set_aside if most is None else ranges.take(lease.set_aside, most)
    return tuple(FailedShard(number=n, reason=lease.failures[n][-1]) for n in ranges.numbers(some))


def _without(asked: Mapping[Holder, int], holder: Holder) -> Mapping[Holder, int]:
    return {other: want for other, want in asked.items() if other != holder}
