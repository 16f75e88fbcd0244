"""Tests for how many shards a worker requests and when it reports finished ones."""

from __future__ import annotations

from reknit.events import FailedShard, Taken
from reknit.worker.leases.shard_queue import LeasedShard, ShardProgress, ShardQueue


def warmed_up_queue(seconds: float, count: int = 1) -> tuple[ShardQueue, float]:
    """Return a queue that has finished and reported one shard in `seconds` and was then granted
    `count` more.
    """
    queue = ShardQueue()
    assert queue.report(0.0, idle=True) == ShardProgress(want=1)
    assert queue.report(0.0, idle=True) is None  # A request is already pending.
    queue.add(1, ((0, 1),))
    assert queue.start(0.0) == 0
    queue.finish(seconds)
    queue.report(seconds, idle=True)
    queue.add(2, ((1, 1 + count),))
    return queue, seconds


def test_slow_shards_are_requested_one_at_a_time_with_report() -> None:
    queue, now = warmed_up_queue(10.0)
    assert queue.start(now) == 1
    assert queue.report(now + 5.0) is None
    queue.finish(now + 10.0)
    assert queue.report(now + 10.0) is None
    assert queue.start(now + 10.0) is None
    assert queue.report(now + 10.0, idle=True) == ShardProgress(
        done=(Taken(token=2, shards=((1, 2),)),), want=1
    )


def test_fast_shards_are_prefetched_and_reported_in_batches() -> None:
    queue, now = warmed_up_queue(1 / 128, count=40)
    reports = []
    for _ in range(25):
        queue.start(now)
        now += 1 / 128
        queue.finish(now)
        reports += filter(None, [queue.report(now)])
    # The report is sent when fewer than half of the target of 51 shards remain.
    (report,) = reports
    assert report == ShardProgress(done=(Taken(token=2, shards=((1, 16),)),), want=26)


def test_worker_stuck_on_one_shard_returns_the_others() -> None:
    queue, now = warmed_up_queue(0.01, count=5)
    assert queue.start(now) == 1
    assert queue.report(now + 0.9) is None
    assert queue.report(now + 1.1) == ShardProgress(returned=(Taken(token=2, shards=((2, 6),)),))
    assert queue.report(now + 1.2) is None


def test_finished_shard_is_reported_while_next_one_runs() -> None:
    queue, now = warmed_up_queue(0.01, count=2)
    queue.start(now)
    queue.finish(now, "no")
    queue.start(now)
    assert queue.report(now + 0.15) is None
    assert queue.report(now + 0.25) == ShardProgress(
        failed=(FailedShard(number=1, reason="no", token=2),)
    )


def test_only_the_given_shards_of_a_report_are_marked_as_failed() -> None:
    earlier = FailedShard(9, "odd", 1)
    report = ShardProgress(done=(Taken(1, ((0, 3),)), Taken(2, ((5, 6),))), failed=(earlier,))
    assert report.with_failed([LeasedShard(1, 1), LeasedShard(2, 5)], "full") == ShardProgress(
        done=(Taken(1, ((0, 1), (2, 3))),),
        failed=(earlier, FailedShard(1, "full", 1), FailedShard(5, "full", 2)),
    )
