"""The state of a job's leases, derived from the event log with `leases = see(leases, event)`. All functions are pure.

Each shard of a `Lease` is always in exactly one of `again`, `todo`, `later`, `held`, `done` and `set_aside`.

Leases have no timeout, because agents report the failures of their workers. The shards of a worker that has certainly
exited are released immediately. If the worker may still be alive, for example because its node is unreachable, its
shards *lapse*: they can be granted to other workers, and its reports count until that happens.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping

from reknit.events import (
    AgentJoined,
    AgentLeft,
    Event,
    FailedShard,
    Grant,
    JobFinished,
    JobSubmitted,
    LeaseGranted,
    Logged,
    ResultsGiven,
    ShardResult,
    ShardsReported,
    ShardsRequeued,
    Spans,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerLeasing,
    WorkerStarted,
    WorkerStuck,
    WorldChanged,
)
from reknit.run import lifecycle
from reknit.runtime.errors import StateError

from . import ranges

AREAS = ("job", "node", "worker", "world", "lease", "work")
"""Areas of the log that this needs."""
_CRASHES = frozenset({-4, -6, -7, -8, -11})
"""Exit codes of processes that a signal ended for what they did themselves: ILL, ABRT, BUS, FPE, SEGV."""
READ = (*AREAS, "results")
"""Areas of the log that this needs."""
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
    """The state of one lease. Shards are granted in this order: `again`, `todo`, lapsed shards, `later`."""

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


def _new_lease(opened: WorkerLeasing) -> Lease:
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


def _apply_grant(lease: Lease, grant: Grant, token: int) -> Lease:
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


def _apply_report(lease: Lease, event: ShardsReported) -> Lease:
    """Take in a worker's word; it counts for what it holds by the tokens that it names, and for nothing else."""
    holder = event.worker, event.incarnation
    lease = _mark_lapsed(lease, lambda other: other == holder, lapsed=False)  # it is there
    for part in event.done:
        lease, believed = _let_go(lease, holder, part.token, part.shards)
        failures = {n: why for n, why in lease.failures.items() if not ranges.holds(believed, n)}
        late = lease.late + ranges.size(part.shards) - ranges.size(believed)
        done, moved = ranges.union(lease.done, believed), lease.moved or bool(believed)
        lease = dataclasses.replace(lease, done=done, failures=failures, late=late, moved=moved)
    for part in event.returned:
        lease, believed = _let_go(lease, holder, part.token, part.shards)
        lease = _put_back(lease, believed)
    for failed in event.failed:
        lease, believed = _let_go(lease, holder, failed.token, ((failed.number, failed.number + 1),))
        if believed:
            lease = _count_failure(_put_back(lease, believed), failed.number, failed.reason)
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


def _put_back(lease: Lease, shards: Spans) -> Lease:
    """Give shards out again, before all others."""
    return _sorted_out(dataclasses.replace(lease, again=ranges.union(lease.again, shards)))


def _count_failure(lease: Lease, number: int, why: str) -> Lease:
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


def _release_holders(lease: Lease, gone: Callable[[Holder], bool]) -> tuple[Lease, dict[Holder, int]]:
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
    return _put_back(lease, freed), begun


def _mark_lapsed(lease: Lease, who: Callable[[Holder], bool], *, lapsed: bool) -> Lease:
    """Let others have the shards of holders that stand still or are out of sight; or no more, since they are back.

    Who is away is given none either; it asks again when it is back.
    """
    held = tuple(dataclasses.replace(h, lapsed=lapsed) if who(h.holder) else h for h in lease.held)
    asked = {holder: want for holder, want in lease.asked.items() if not (lapsed and who(holder))}
    ahead = frozenset(holder for holder in lease.ahead if not (lapsed and who(holder)))
    return dataclasses.replace(lease, held=held, asked=asked, ahead=ahead)


def _requeue(lease: Lease, numbers: tuple[int, ...]) -> Lease:
    """Try shards once more that were set aside: these, or all."""
    wanted = ranges.meet(lease.set_aside, ranges.of(numbers)) if numbers else lease.set_aside
    failures = {n: why for n, why in lease.failures.items() if not ranges.holds(wanted, n)}
    lease = dataclasses.replace(lease, set_aside=ranges.minus(lease.set_aside, wanted), failures=failures)
    return _put_back(lease, wanted)


def why_set_aside(lease: Lease, most: int | None = None) -> tuple[FailedShard, ...]:
    """Return the shards that were set aside, each with how it failed last."""
    some = lease.set_aside if most is None else ranges.take(lease.set_aside, most)
    return tuple(FailedShard(number=n, reason=lease.failures[n][-1]) for n in ranges.numbers(some))


def _without(asked: Mapping[Holder, int], holder: Holder) -> Mapping[Holder, int]:
    return {other: want for other, want in asked.items() if other != holder}


@dataclasses.dataclass(frozen=True, slots=True)
class Leases:
    """All leases of the newest run, and those of runs before that it goes on with."""

    run: str = ""
    outcome: str = ""  # how the run ended, "" while it goes on
    leases: Mapping[str, Lease] = dataclasses.field(default_factory=dict)
    token: int = 0  # of the newest grant in the job
    nodes: Mapping[str, str] = dataclasses.field(default_factory=dict)  # worker that takes shards -> its node
    gone: Mapping[str, int] = dataclasses.field(default_factory=dict)  # worker -> incarnation up to which it is dead
    # worker -> lease and shard that it had begun when it left or died, until it is known why.
    begun: Mapping[str, tuple[str, int]] = dataclasses.field(default_factory=dict)

    @property
    def here(self) -> dict[str, Lease]:
        """Those that the newest run has opened."""
        return {name: lease for name, lease in self.leases.items() if lease.opened.run == self.run}


def see(known: Leases, event: Event) -> Leases:  # noqa: C901, PLR0911, PLR0912 - one line a kind
    """Take in one event of the log; the same object if it says nothing of leases."""
    match event:
        case JobSubmitted() if lifecycle.begins(event, known.run, over=bool(known.outcome)):
            return _submitted(known, event)
        case JobFinished() if lifecycle.ends(event, known.run, over=bool(known.outcome)):
            return dataclasses.replace(known, outcome=event.outcome)
        case WorkerLeasing() if event.run == known.run or not known.run:  # or the log was lost, and begins with it
            return known if event.over else _opened(dataclasses.replace(known, run=event.run), event)
        case LeaseGranted():  # also one of a run before, whose number is taken
            return _granted(known, event)
    if not known.leases:
        return known
    match event:
        case ShardsReported() if event.run == known.run and event.lease in known.leases:
            return _reported(known, event)
        case ShardsRequeued() if event.lease in known.leases:
            return _with(known, event.lease, _requeue(known.leases[event.lease], event.shards))
        case WorkerFailed():
            return _blame(_freed(known, event.worker, event.incarnation), event.worker, event.error)
        case WorkerDying():
            return _gone(known, event.worker, event.incarnation)
        case WorkerExited():
            return _blame(_gone(known, event.worker, event.incarnation), event.worker, _own_fault(event))
        case WorkerStarted():
            return _gone(known, event.worker, event.incarnation - 1)
        case WorkerStuck() if event.state[:1] in ("T", "R"):
            return _lapse(known, lambda holder: holder[0] == event.worker, lapsed=event.state[:1] == "T")
        case AgentLeft() | AgentJoined(again=0):
            return _lapse(known, lambda holder: known.nodes.get(holder[0]) == event.node, lapsed=True)
        case WorldChanged(mode="ring") if event.removed:
            return _lapse(known, lambda holder: holder[0] in event.removed, lapsed=True)
    return known


def _with(known: Leases, name: str, lease: Lease) -> Leases:
    return dataclasses.replace(known, leases={**known.leases, name: lease})


def _submitted(known: Leases, event: JobSubmitted) -> Leases:
    """A run that goes on with one before keeps what is done, and tries again what was set aside."""
    goes_on = not event.fresh and (known.outcome != "completed" or event.resume)
    kept = {}
    for name, lease in known.leases.items() if goes_on else ():
        free, _ = _release_holders(lease, lambda _holder: True)
        moved = bool(lease.done and lease.failures)  # where some were done, and others failed, it is not the script
        kept[name] = dataclasses.replace(_requeue(free, ()), failures={}, moved=moved)
    return Leases(event.run, leases=kept, token=known.token)


def _opened(known: Leases, event: WorkerLeasing) -> Leases:
    lease, holder = known.leases.get(event.lease), (event.worker, event.incarnation)
    known = dataclasses.replace(known, nodes={**known.nodes, event.worker: event.node}, begun=_less(known, event))
    differs = difference(lease.opened, event) if lease is not None else ""
    if lease is None or (differs and lease.opened.run != event.run):
        lease = _new_lease(event)
    elif differs:
        lease = dataclasses.replace(lease, refused={**lease.refused, holder: differs})
    elif lease.opened.run != event.run:
        lease = dataclasses.replace(lease, opened=event)
    return _with(known, event.lease, lease)


def _granted(known: Leases, event: LeaseGranted) -> Leases:
    leases = dict(known.leases)
    for grant in event.grants if event.run == known.run else ():
        if grant.lease in leases and grant.incarnation > known.gone.get(grant.worker, 0):
            leases[grant.lease] = _apply_grant(leases[grant.lease], grant, event.token)
    return dataclasses.replace(known, leases=leases, token=max(known.token, event.token))


def _reported(known: Leases, event: ShardsReported) -> Leases:
    if event.incarnation <= known.gone.get(event.worker, 0):
        return known  # its last words: what it held is with others, or will be
    holder = event.worker, event.incarnation
    known = dataclasses.replace(known, begun=_less(known, event))
    lease = _apply_report(known.leases[event.lease], event)
    if event.left:
        lease, begun = _release_holders(lease, lambda other: other == holder)
        if holder in begun:
            known = dataclasses.replace(known, begun={**known.begun, event.worker: (event.lease, begun[holder])})
    return _with(known, event.lease, lease)


def _less(known: Leases, event: WorkerLeasing | ShardsReported) -> Mapping[str, tuple[str, int]]:
    """A worker that goes on with shards has survived those before."""
    return {worker: begun for worker, begun in known.begun.items() if worker != event.worker}


def _gone(known: Leases, worker: str, incarnation: int) -> Leases:
    """Free what a dead worker had; nothing that this incarnation says counts any more."""
    if worker not in known.nodes or incarnation <= known.gone.get(worker, 0):
        return known
    return dataclasses.replace(_freed(known, worker, incarnation), gone={**known.gone, worker: incarnation})


def _freed(known: Leases, worker: str, incarnation: int) -> Leases:
    leases, begun = {}, dict(known.begun)
    for name, lease in known.leases.items():
        leases[name], had = _release_holders(lease, lambda holder: holder[0] == worker and holder[1] <= incarnation)
        if had:
            begun[worker] = name, next(iter(had.values()))
    return dataclasses.replace(known, leases=leases, begun=begun)


def _blame(known: Leases, worker: str, why: str) -> Leases:
    """It is known why a worker ended: by its own doing, with the shard that it had begun, or not."""
    if worker not in known.begun:
        return known
    name, shard = known.begun[worker]
    known = dataclasses.replace(known, begun={key: value for key, value in known.begun.items() if key != worker})
    return _with(known, name, _count_failure(known.leases[name], shard, why)) if why else known


def _own_fault(event: WorkerExited) -> str:
    """Say how a process ended by itself; "" if somebody else ended it, or it ended well."""
    if event.expected:
        return ""
    if event.out_of_memory:
        return "out of memory"
    if event.code in _CRASHES:
        return event.signal or f"signal {-event.code}"
    return f"exit code {event.code}" if event.code > 0 else ""


def _lapse(known: Leases, who: Callable[[Holder], bool], *, lapsed: bool) -> Leases:
    leases = {name: _mark_lapsed(lease, who, lapsed=lapsed) for name, lease in known.leases.items()}
    return dataclasses.replace(known, leases=leases)


def results_of(log: Iterable[Logged], lease: str) -> tuple[dict[int, bytes], int]:
    """Return number of a shard -> its result, of all that are done and have one; and how many are done or set aside.

    A result counts by the report that follows it: that is believed of whoever held the shard, and of nobody else.

    Raises:
        StateError: results are missing on the log.
    """
    known, given, found = Leases(), dict[Holder, list[ShardResult]](), dict[int, bytes]()
    for logged in log:
        event = logged.event
        if isinstance(event, ResultsGiven):
            if event.lease == lease:
                given.setdefault((event.worker, event.incarnation), []).extend(event.results)
            continue
        before = known.leases[lease].done if lease in known.leases else ()
        known = see(known, event)
        after = known.leases[lease].done if lease in known.leases else ()
        if isinstance(event, ShardsReported) and event.lease == lease:
            brought, believed = given.pop((event.worker, event.incarnation), []), ranges.minus(after, before)
            if believed and len(brought) != event.results:
                raise StateError(f"the log lacks results of lease {lease!r}: {event.worker} gave {event.results}")
            found |= {result.number: result.value for result in brought if ranges.holds(believed, result.number)}
        elif isinstance(event, JobSubmitted | WorkerLeasing) and ranges.minus(before, after):
            found = {number: value for number, value in found.items() if ranges.holds(after, number)}  # it begins anew
    one = known.leases.get(lease)
    return found, ranges.size(one.done) + ranges.size(one.set_aside) if one is not None else 0
