"""The leases of a job, folded from its log: `leases = see(leases, event)`; every reader comes to the same. Pure.

Who dies is known by what agents say of their workers, so no lease has a time-out. Certain news frees a worker's shards
at once. Where it may live (it is stopped, its node is out of sight) they lapse: others may have them, and until then
its word still counts.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping

from reknit.events import (
    AgentJoined,
    AgentLeft,
    Event,
    JobFinished,
    JobSubmitted,
    LeaseGranted,
    ShardsReported,
    ShardsRequeued,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerLeasing,
    WorkerStarted,
    WorkerStuck,
    WorldChanged,
)
from reknit.run import lifecycle

from . import lease_state as one
from .lease_state import Holder, Lease

AREAS = ("job", "node", "worker", "world", "lease", "work")
"""Areas of the log that this needs."""
_CRASHES = frozenset({-4, -6, -7, -8, -11})
"""Exit codes of processes that a signal ended for what they did themselves: ILL, ABRT, BUS, FPE, SEGV."""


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
            return _with(known, event.lease, one.requeued(known.leases[event.lease], event.shards))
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
        free, _ = one.left(lease, lambda _holder: True)
        moved = bool(lease.done and lease.failures)  # where some were done, and others failed, it is not the script
        kept[name] = dataclasses.replace(one.requeued(free, ()), failures={}, moved=moved)
    return Leases(event.run, leases=kept, token=known.token)


def _opened(known: Leases, event: WorkerLeasing) -> Leases:
    lease, holder = known.leases.get(event.lease), (event.worker, event.incarnation)
    known = dataclasses.replace(known, nodes={**known.nodes, event.worker: event.node}, begun=_less(known, event))
    differs = one.difference(lease.opened, event) if lease is not None else ""
    if lease is None or (differs and lease.opened.run != event.run):
        lease = one.first(event)
    elif differs:
        lease = dataclasses.replace(lease, refused={**lease.refused, holder: differs})
    elif lease.opened.run != event.run:
        lease = dataclasses.replace(lease, opened=event)
    return _with(known, event.lease, lease)


def _granted(known: Leases, event: LeaseGranted) -> Leases:
    leases = dict(known.leases)
    for grant in event.grants if event.run == known.run else ():
        if grant.lease in leases and grant.incarnation > known.gone.get(grant.worker, 0):
            leases[grant.lease] = one.given(leases[grant.lease], grant, event.token)
    return dataclasses.replace(known, leases=leases, token=max(known.token, event.token))


def _reported(known: Leases, event: ShardsReported) -> Leases:
    if event.incarnation <= known.gone.get(event.worker, 0):
        return known  # its last words: what it held is with others, or will be
    holder = event.worker, event.incarnation
    known = dataclasses.replace(known, begun=_less(known, event))
    lease = one.reported(known.leases[event.lease], event)
    if event.left:
        lease, begun = one.left(lease, lambda other: other == holder)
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
        leases[name], had = one.left(lease, lambda holder: holder[0] == worker and holder[1] <= incarnation)
        if had:
            begun[worker] = name, next(iter(had.values()))
    return dataclasses.replace(known, leases=leases, begun=begun)


def _blame(known: Leases, worker: str, why: str) -> Leases:
    """It is known why a worker ended: by its own doing, with the shard that it had begun, or not."""
    if worker not in known.begun:
        return known
    name, shard = known.begun[worker]
    known = dataclasses.replace(known, begun={key: value for key, value in known.begun.items() if key != worker})
    return _with(known, name, one.blamed(known.leases[name], shard, why)) if why else known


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
    leases = {name: one.lapsed(lease, who, lapsed=lapsed) for name, lease in known.leases.items()}
    return dataclasses.replace(known, leases=leases)
