"""Unequal machines: split well from the first step on, and never made slower by one more of them."""

from __future__ import annotations

import random
import statistics

import pytest

from reknit.events import AgentJoined, JobFinished, JobSubmitted, ShardsPlanned, Terms, WorkerCaughtUp, WorkerHeartbeat
from reknit.sampling.micro_batch_assignment import soonest, split
from reknit.services.shards import speed
from reknit.services.shards.decide import decide
from reknit.services.shards.state import View
from support.services.history import member, registered, world
from support.services.reducer_harness import Desk


def longest(counts: tuple[int, ...], seconds: dict[str, float]) -> float:
    """Return how long a step is computed."""
    return max(count * took for count, took in zip(counts, seconds.values(), strict=True))


class Cluster(Desk[View]):
    """A job whose workers, one a node, compute a slot in so many seconds each, and say so."""

    def __init__(self, slots: int = 12) -> None:
        super().__init__(decide, View("j"))
        self.terms = Terms(slots=slots, micro_batch=4, samples=10_000, epochs=9, seed=1)
        self.generation = self.runs = 0
        self.lives: dict[str, int] = {}
        self.seconds: dict[str, float] = {}
        """Worker -> seconds a slot, of those that are members."""
        self.steps = 0.0

    def begin(self, labels: dict[str, str] | None = None, **seconds: float) -> None:
        """Begin another run with these workers; `labels`: node -> what it says of its speed."""
        self.runs, self.seconds = self.runs + 1, {}
        self.publish(JobSubmitted(run=f"r{self.runs}", script="t.py"))
        for node in seconds:
            said = {"speed": labels[node]} if labels and node in labels else {}
            self.publish(AgentJoined(node=node, run=f"r{self.runs}", host="h", pid=1, nproc=1, labels=said))
        self.change(**seconds)

    def end(self) -> None:
        self.publish(JobFinished(run=f"r{self.runs}", outcome="completed"))

    def change(self, **seconds: float) -> None:
        """A new world of these workers; who was not in the last one is a new process, and has caught up."""
        self.generation += 1
        for node in seconds:
            if node not in self.seconds:
                self.lives[node] = life = self.lives.get(node, 0) + 1
                self.publish(registered(f"{node}-0", self.terms, f"r{self.runs}", life))
                if self.seconds:
                    self.publish(WorkerCaughtUp(worker=f"{node}-0", incarnation=life, generation=1, step=1))
        self.seconds = seconds
        members = [member(f"{node}-0", self.lives[node]) for node in seconds]
        self.publish(world(self.generation, *members, run=f"r{self.runs}"))

    @property
    def counts(self) -> tuple[int, ...]:
        """Slots of each worker, in ring order."""
        assert self.state.plan is not None
        return tuple(r.end - r.first for r in self.state.plan.ranges)

    def train(self, seconds: float) -> None:
        """Let time go on, with a heartbeat a second."""
        for _ in range(int(seconds)):
            self.tick(1.0, every=1.0)
            self.steps += 1.0 / longest(self.counts, self.seconds)
            for (node, took), slots in zip(self.seconds.items(), self.counts, strict=True):
                self.pulse(
                    WorkerHeartbeat(
                        worker=f"{node}-0",
                        incarnation=self.lives[node],
                        generation=self.generation,
                        step=1,
                        committed=1,
                        compute_seconds=took,
                        slots=slots,
                    )
                )


def test_another_run_begins_as_the_last_one_ended_whatever_a_slot_takes_now() -> None:
    job = Cluster()
    job.begin(a=0.1, b=0.1, c=0.4)
    assert job.counts == (4, 4, 4)
    job.train(20)
    assert job.counts == (6, 5, 1)
    job.end()
    job.restart(View("j"))  # what is remembered is on the log
    job.begin(c=4.0, a=1.0, d=1.0)
    assert job.counts == (1, 6, 5)
    assert "by the speeds that are known" in job.events(ShardsPlanned)[-1].reason


def test_what_is_remembered_and_wrong_is_corrected_and_then_remembered_so() -> None:
    job = Cluster()
    job.begin(a=0.1, b=0.1, c=0.4)
    job.train(20)
    job.end()
    job.begin(a=0.1, b=0.1, c=0.1)
    assert job.counts == (6, 5, 1)
    job.train(40)
    assert job.counts == (4, 4, 4)
    job.end()
    job.begin(a=0.1, b=0.1, c=0.1)
    assert job.counts == (4, 4, 4)


def test_a_node_says_how_fast_it_is_and_is_believed_until_it_is_measured() -> None:
    job = Cluster()
    job.begin({"c": "0.25"}, a=0.1, b=0.1, c=0.4)
    assert job.counts == (6, 5, 1)
    job.train(60)
    assert len(job.events(ShardsPlanned)) == 1
    job.end()
    job.begin({"c": "0.25"}, a=0.1, b=0.1, c=0.1)
    job.train(40)
    assert job.counts == (4, 4, 4)


def test_numbers_of_any_kind_will_do_if_all_nodes_give_them() -> None:
    job = Cluster()
    job.begin({"a": "300", "b": "150", "c": "150"}, a=0.1, b=0.2, c=0.2)
    assert job.counts == (6, 3, 3)


def test_who_takes_the_place_of_a_slow_worker_has_its_share_at_once_and_so_has_another_one_of_its_node() -> None:
    job = Cluster()
    job.begin(a=0.1, b=0.1, c=0.4)
    job.train(20)
    job.change(a=0.1, b=0.1)
    assert job.counts == (6, 6)
    job.change(a=0.1, b=0.1, c=0.4)
    assert job.counts == (6, 5, 1)
    members = [member("a-0"), member("c-0"), member("c-7")]
    assert speed.expected_seconds(job.state.speeds, members, {}) == {"a-0": 1.0, "c-0": 4.0, "c-7": 4.0}


def test_with_more_workers_than_slots_a_spare_that_is_known_to_be_fast_takes_the_place_of_a_slow_one() -> None:
    job = Cluster(slots=2)
    job.begin({"b": "1"}, a=0.1, b=0.5, c=0.1)
    assert job.counts == (1, 1, 0)
    job.train(20)
    assert job.counts == (1, 0, 1)


@pytest.mark.parametrize("seed", range(12))
def test_over_any_history_of_unequal_nodes_it_is_hardly_slower_than_who_knows_all(seed: int) -> None:
    """Nodes of all speeds come and go, and are slow for a while; beside it the best split, and the even one."""
    rng = random.Random(seed)
    slots = rng.choice((8, 12, 32))
    speeds = {f"n{i}": 0.1 * rng.choice((1, 1, 1, 1.2, 2, 4, 15)) for i in range(6)}
    job = Cluster(slots=slots)
    job.begin(**dict(list(speeds.items())[: rng.randint(2, 4)]))
    best = even = 0.0
    for _ in range(25):
        seconds = rng.choice((5, 30, 120, 300))
        job.train(seconds)
        now = list(job.seconds.values())
        best += seconds / soonest(slots, now)
        even += seconds / longest(tuple(r.end - r.first for r in split(slots, list(job.seconds))), job.seconds)
        what = rng.random()
        if what < 0.4:  # somebody comes or goes
            node = rng.choice(list(speeds))
            there = {n: s for n, s in job.seconds.items() if n != node}
            if node not in job.seconds or not there:
                there[node] = speeds[node]
            job.change(**there)
        elif what < 0.6:  # something else runs on a node, or ends
            node = rng.choice(list(job.seconds))
            job.seconds[node] = speeds[node] * rng.choice((1, 1, 3))
    assert job.steps > 0.8 * best
    assert job.steps > 0.98 * even


def test_the_median_node_is_the_usual_one() -> None:
    members = [member("a-0"), member("a-1"), member("b-0"), member("c-0")]
    found = speed.relative_speeds({}, members, {"a-0": 0.2, "a-1": 0.4, "b-0": 0.2, "c-0": 0.1})
    assert found == {"a-0": 1.0, "a-1": 0.5, "b-0": 1.0, "c-0": 2.0}
    known = speed.with_measurements({}, members, found)
    assert known["a",] == statistics.median((1.0, 0.5))
    assert speed._known_speed(known, member("a-1")) == 0.5
    assert speed._known_speed(speed.with_node_label(known, "a", 3.0), member("a-1")) == 3.0
