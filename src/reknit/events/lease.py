"""Leased shards: pieces of work that any worker takes, in no ring; who has which, and what became of them."""

from __future__ import annotations

from .common import Event, Part

Spans = tuple[tuple[int, int], ...]
"""Numbers of shards as ranges `[first, end)`, in ascending order, without overlap."""


class Taken(Part, frozen=True):
    """Shards that a worker was given together."""

    token: int  # of the `lease.granted` that gave them: fences off whoever had them before
    shards: Spans


class FailedShard(Part, frozen=True):
    """A shard that could not be done."""

    number: int
    reason: str
    token: int = 0  # with which it was held


class Grant(Part, frozen=True):
    """The answer to one worker that asked for shards."""

    lease: str
    worker: str
    incarnation: int
    shards: Spans = ()  # (): there are none any more, or this worker is refused
    refused: str = ""  # why, in words
    failed: tuple[FailedShard, ...] = ()  # with the last answer: the first few of those that were set aside
    set_aside: int = 0  # likewise: how many


class LeaseGranted(Event, frozen=True, tag="lease.granted"):
    """Shards are given out. Appended with compare-and-set on the previous one: no shard is given twice."""

    run: str
    token: int  # the number of this event in the job
    grants: tuple[Grant, ...]


class ShardsReported(Event, frozen=True, tag="work.reported"):
    """What a worker has done of its shards since it said so last, and how many it wants now."""

    run: str
    lease: str
    worker: str
    incarnation: int
    done: tuple[Taken, ...] = ()
    failed: tuple[FailedShard, ...] = ()
    returned: tuple[Taken, ...] = ()  # not begun: the one before them takes long
    results: int = 0  # how many `results.given` has brought since the last report
    want: int = 0  # more shards, at most
    left: bool = False  # it works on this lease no more; what it still held is free


class ShardsRequeued(Event, frozen=True, tag="work.requeued"):
    """Somebody wants shards that were set aside to be tried again."""

    lease: str
    shards: tuple[int, ...] = ()  # (): all of them
    reason: str = ""


class ShardResult(Part, frozen=True):
    """What the script made of a shard."""

    number: int
    token: int  # with which it was held
    value: bytes  # in the form of `worker/state/value_bytes.py`


class ResultsGiven(Event, frozen=True, tag="results.given"):
    """Results, before the `work.reported` that says their shards are done; only those count that it is believed for."""

    run: str
    lease: str
    worker: str
    incarnation: int
    results: tuple[ShardResult, ...]
