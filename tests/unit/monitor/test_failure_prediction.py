"""What is about to fail: seen in time, with the remedy that the job asked for; and what only looks like it."""

from __future__ import annotations

import random
from typing import Any

import pytest

from reknit.events import DrainAsked, Evidence, NodeHeld
from support.services.watched import Watched

MIB = 1 << 20


def leak(job: Watched, worker: str, pace: int, seconds: int) -> None:
    """The worker takes `pace` MiB a second, which its node has less."""
    for second in range(seconds):
        job.free -= pace * MIB
        job.beat(1, rss={worker: (500 + pace * second) * MIB})


@pytest.mark.parametrize(
    ("spec", "remedy", "said"),
    [
        ({"foresee": "observe"}, "", "look for what the script keeps from step to step"),
        ({}, "replace", "reknit drain w2-0 --replace"),
        ({"foresee": "act"}, "replace", "another worker takes its place before that"),
        ({"foresee": "act", "mode": "restart"}, "replace", "reknit drain w2-0 --replace"),
    ],
)
def test_the_alert_names_the_remedy_as_the_job_was_begun(spec: dict[str, Any], remedy: str, said: str) -> None:
    job = Watched("w1-0", "w2-0", **spec)
    job.free = 3000 * MIB
    leak(job, "w2-0", 10, 120)
    alert = job.alert("memory-low")
    assert (alert.remedy, alert.suggestion) == (remedy, said)
    assert alert.target == ("w2-0" if remedy else "")


@pytest.mark.parametrize("pace", [20, 50, 100])
def test_a_fast_leak_is_seen_while_there_is_time(pace: int) -> None:
    job = Watched("w1-0", "w2-0")
    job.beat(10)
    job.free = 4000 * MIB
    while not job.told():
        leak(job, "w2-0", pace, 1) if job.now < 111 else _go_on(job, "w2-0", pace)
        assert job.free > 0
    left = job.free / MIB / pace
    assert left > 20, "a successor has that long to come"


def _go_on(job: Watched, worker: str, pace: int) -> None:
    used = 4000 * MIB - job.free
    job.free -= pace * MIB
    job.beat(1, rss={worker: 500 * MIB + used})


def test_caches_that_fill_and_noise_are_no_leak() -> None:
    chance = random.Random(7)
    job = Watched("w1-0", "w2-0")
    for second in range(400):
        filled = min(20 * second, 800)
        job.free = (4000 - filled) * MIB
        job.beat(1, rss={w: (500 + filled // 2 + chance.randrange(60)) * MIB for w in job.workers})
    assert job.told() == []


def test_what_a_worker_takes_before_it_trains_is_no_growth() -> None:
    job = Watched("w1-0", "w2-0")
    for second in range(60):
        job.free = (4000 - 50 * second) * MIB
        job.beat(1, rss={"w2-0": 50 * second * MIB}, current={"w2-0": False}, phase={"w2-0": "learn"})
    assert [a for a in job.told() if a[0] == "memory-low"] == []


def test_a_disk_that_fills_is_left_unless_the_others_fill_too() -> None:
    job = Watched("w1-0", "w2-0")
    for second in range(120):
        job.disks = {"w1": 50_000 * MIB, "w2": (20_000 - 40 * second) * MIB}
        job.beat(1)
    alert = job.alert("disk-space-low")
    assert (alert.subject, alert.remedy, alert.target) == ("w2", "drain", "w2")
    assert "fills by 2400 MiB a minute" in alert.reason
    same = Watched("w1-0", "w2-0")
    for second in range(120):
        same.disks = dict.fromkeys(("w1", "w2"), (20_000 - 40 * second) * MIB)
        same.beat(1)
    assert {a[1] for a in same.told()} == {"w1", "w2"}
    assert same.alert("disk-space-low").remedy == ""


def test_a_node_that_stands_still_for_memory_leaves_if_enough_others_stay() -> None:
    for least, remedy in ((1, "drain"), (2, "")):
        job = Watched("w1-0", "w2-0", min_nodes=least)
        job.beat(10)
        job.pressure = {"w2": 0.4}
        job.beat(20)
        alert = job.alert("memory-low")
        assert (alert.subject, alert.remedy) == ("w2", remedy)


def slower(job: Watched, worker: str, seconds: int) -> None:
    for second in range(seconds):
        job.beat(1, compute_seconds={worker: 0.1 + second * 0.003})


def test_a_straggler_that_gets_worse_is_replaced_and_then_its_node_is_left() -> None:
    job = Watched("w1-0", "w2-0", "w3-0", foresee="act")
    job.publish(DrainAsked(target="w2-0", replace=True, alert="memory-low/w2-0/1"))  # says nothing of its speed
    slower(job, "w2-0", 120)
    alert = job.alert("straggler")
    assert (alert.remedy, alert.target) == ("replace", "w2-0")
    job.publish(DrainAsked(target="w2-0", replace=True, alert=alert.incident))
    job.beat(30)
    slower(job, "w2-0", 120)
    alert = job.alert("straggler")
    assert (alert.variant, alert.remedy, alert.target) == ("worsening", "drain", "w2")


def test_one_that_is_merely_slow_is_a_straggler_and_no_more() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")
    job.beat(240, compute_seconds={"w2-0": 0.25})
    assert [a for a, _, _ in job.told()] == ["straggler"]
    assert job.alert("straggler").variant == ""


def breaks(job: Watched, one: str, other: str) -> None:
    """A link breaks; the ring is linked again with the same workers."""
    told = Evidence(about=one, source="ring", observer=other, detail="reset")
    job.change(*job.workers, evidence=(told,))
    job.beat(5)


def test_a_node_whose_links_break_again_and_again() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")
    breaks(job, "w1-0", "w2-0")
    breaks(job, "w2-0", "w3-0")
    assert [a for a in job.told() if a[0] == "link-errors"] == []
    breaks(job, "w2-0", "w1-0")
    alert = job.alert("link-errors")
    assert (alert.subject, alert.remedy) == ("w2", "drain")
    job.beat(700)
    assert job.told()[-1] == ("link-errors", "w2", "cleared")


def test_of_two_nodes_either_may_be_at_fault() -> None:
    job = Watched("w1-0", "w2-0")
    for _ in range(3):
        breaks(job, "w1-0", "w2-0")
    assert job.alert("link-errors").remedy == ""


def test_a_node_that_comes_and_goes() -> None:
    job = Watched("w1-0", "w2-0", "w3-0")
    for seconds in (5.0, 10.0, 20.0):
        until = job.now + seconds
        job.publish(NodeHeld(node="w2", run="r1", cause="flapping", until=until, seconds=seconds, count=6))
        job.beat(2)
    alert = job.alert("node-quarantined")
    assert (alert.subject, alert.remedy, alert.target) == ("w2", "drain", "w2")


def test_a_calm_day_says_nothing() -> None:
    """Four workers whose processors others use too: compute times, memory and disks vary, and nothing is foreseen."""
    chance = random.Random(1)
    job = Watched("w1-0", "w2-0", "w3-0", "w4-0")
    for _ in range(600):
        job.free = (4000 + chance.randrange(400)) * MIB
        job.disks = {node: (5000 - chance.randrange(300)) * MIB for node in ("w1", "w2", "w3", "w4")}
        busy = {w: 0.05 * chance.uniform(0.8, 1.8) for w in job.workers}
        job.beat(1, compute_seconds=busy, rss={w: (500 + chance.randrange(100)) * MIB for w in job.workers})
    assert job.told() == []
