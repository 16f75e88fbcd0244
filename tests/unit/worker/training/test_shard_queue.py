"""How many shards a worker asks for, and when it tells what it has done."""

from __future__ import annotations

from reknit.events import FailedShard, Taken
from reknit.worker.training.shard_queue import Report, ShardQueue


def at_work(seconds: float, count: int = 1) -> tuple[ShardQueue, float]:
    """One that has done a shard in so many seconds, told of it, and was given `count` more."""
    hand = ShardQueue()
    assert hand.report(0.0, idle=True) == Report(want=1)
    assert hand.report(0.0, idle=True) is None  # it was asked
    hand.add(1, ((0, 1),))
    assert hand.begin(0.0) == 0
    hand.finish(seconds)
    hand.report(seconds, idle=True)
    hand.add(2, ((1, 1 + count),))
    return hand, seconds


def test_a_long_shard_is_asked_for_when_the_one_before_is_done_and_both_are_told_at_once() -> None:
    hand, now = at_work(10.0)
    assert hand.begin(now) == 1
    assert hand.report(now + 5.0) is None
    hand.finish(now + 10.0)
    assert hand.report(now + 10.0) is None
    assert hand.begin(now + 10.0) is None
    assert hand.report(now + 10.0, idle=True) == Report(done=(Taken(token=2, shards=((1, 2),)),), want=1)


def test_short_ones_are_asked_for_ahead_and_told_together() -> None:
    hand, now = at_work(1 / 128, count=40)
    told = []
    for _ in range(25):
        hand.begin(now)
        now += 1 / 128
        hand.finish(now)
        told += filter(None, [hand.report(now)])
    (report,) = told  # when less than half of its store of 51 is left
    assert report == Report(done=(Taken(token=2, shards=((1, 16),)),), want=26)


def test_who_sits_on_one_shard_gives_back_the_others() -> None:
    hand, now = at_work(0.01, count=5)
    assert hand.begin(now) == 1
    assert hand.report(now + 0.9) is None
    assert hand.report(now + 1.1) == Report(returned=(Taken(token=2, shards=((2, 6),)),))
    assert hand.report(now + 1.2) is None


def test_what_is_done_is_told_although_the_next_one_takes_long() -> None:
    hand, now = at_work(0.01, count=2)
    hand.begin(now)
    hand.finish(now, "no")
    hand.begin(now)
    assert hand.report(now + 0.15) is None
    assert hand.report(now + 0.25) == Report(failed=(FailedShard(number=1, reason="no", token=2),))
