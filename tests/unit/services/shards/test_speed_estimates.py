"""Tests that speed estimates give nodes of different speeds a balanced slot assignment from the
first step.
"""

from __future__ import annotations

import random

import pytest

from reknit.events import (
    AgentJoined,
    JobFinished,
    JobSubmitted,
    RunConfiguration,
    ShardsPlanned,
    WorkerCaughtUp,
    WorkerHeartbeat,
)
from reknit.job.sampling.micro_batch_assignment import optimal_step_seconds, split
from reknit.services.shards.decide import ShardsState
from support.services.history import member, registered, world
from support.services.reducer_harness import ReducerHarness


def step_seconds(counts: tuple[int, ...], seconds: dict[str, float]) -> float:
    """Return the compute time of a step in seconds, which is that of the slowest worker."""
    return max(count * took for count, took in zip(counts, seconds.values(), strict=True))


class Cluster(ReducerHarness[ShardsState]):
    """A simulated job with one worker per node, where each worker reports a given compute time per
    slot.
    """

    def __init__(self, slots: int = 12) -> None:
        super().__init__(ShardsState.decide, ShardsState("j"))
        self.terms = RunConfiguration(slots=slots, micro_batch=4, samples=10_000, epochs=9, seed=1)
        self.generation = self.runs = 0
        self.incarnations: dict[str, int] = {}
        self.seconds: dict[str, float] = {}
        """Maps each member node to its compute time per slot in seconds."""
        self.steps = 0.0

    def start(self, labels: dict[str, str] | None = None, **seconds: float) -> None:
        """Start a new run with the given seconds per slot for each node.

        `labels` maps nodes to speed labels.
        """
        self.runs, self.seconds = self.runs + 1, {}
        self.publish(JobSubmitted(run=f"r{self.runs}", script="t.py"))
        for node in seconds:
            node_labels = {"speed": labels[node]} if labels and node in labels else {}
            self.publish(
                AgentJoined(
                    node=node, run=f"r{self.runs}", host="h", pid=1, nproc=1, labels=node_labels
                )
            )
        self.change(**seconds)

    def end(self) -> None:
        self.publish(JobFinished(run=f"r{self.runs}", outcome="completed"))

    def change(self, **seconds: float) -> None:
        """Publish a membership of the given nodes.

        New nodes join as new incarnations, and catch up at once.
        """
        self.generation += 1
        for node in seconds:
            if node not in self.seconds:
                self.incarnations[node] = incarnation = self.incarnations.get(node, 0) + 1
                self.publish(registered(f"{node}-0", self.terms, f"r{self.runs}", incarnation))
        self.seconds = seconds
        members = [member(f"{node}-0", self.incarnations[node]) for node in seconds]
        self.publish(world(self.generation, *members, run=f"r{self.runs}"))
        self.publish(
            *(WorkerCaughtUp(m.worker, m.incarnation, self.generation, 1) for m in members)
        )

    @property
    def counts(self) -> tuple[int, ...]:
        """The number of slots of each worker, in ring order."""
        assert self.state.plan is not None
        return tuple(r.end - r.first for r in self.state.plan.ranges)

    def train(self, seconds: float) -> None:
        """Advance time, sending one heartbeat per worker per second."""
        for _ in range(int(seconds)):
            self.tick(1.0, every=1.0)
            self.steps += 1.0 / step_seconds(self.counts, self.seconds)
            for (node, took), slots in zip(self.seconds.items(), self.counts, strict=True):
                self.heartbeat(
                    WorkerHeartbeat(
                        worker=f"{node}-0",
                        incarnation=self.incarnations[node],
                        generation=self.generation,
                        step=1,
                        committed=1,
                        compute_seconds=took,
                        slots=slots,
                    )
                )


def test_new_run_reuses_relative_speeds_of_previous_run() -> None:
    job = Cluster()
    job.start(a=0.1, b=0.1, c=0.4)
    assert job.counts == (4, 4, 4)
    job.train(20)
    assert job.counts == (6, 5, 1)
    job.end()
    job.restart(ShardsState("j"))  # The speed estimates are restored from the event log.
    job.start(c=4.0, a=1.0, d=1.0)
    assert job.counts == (1, 6, 5)
    assert "weighted by known speeds" in job.events(ShardsPlanned)[-1].reason


def test_outdated_speed_estimate_is_corrected_and_stored() -> None:
    job = Cluster()
    job.start(a=0.1, b=0.1, c=0.4)
    job.train(20)
    job.end()
    job.start(a=0.1, b=0.1, c=0.1)
    assert job.counts == (6, 5, 1)
    job.train(40)
    assert job.counts == (4, 4, 4)
    job.end()
    job.start(a=0.1, b=0.1, c=0.1)
    assert job.counts == (4, 4, 4)


def test_speed_label_is_used_until_node_is_measured() -> None:
    job = Cluster()
    job.start({"c": "0.25"}, a=0.1, b=0.1, c=0.4)
    assert job.counts == (6, 5, 1)
    job.train(60)
    assert len(job.events(ShardsPlanned)) == 1
    job.end()
    job.start({"c": "0.25"}, a=0.1, b=0.1, c=0.1)
    job.train(40)
    assert job.counts == (4, 4, 4)


def test_speed_labels_can_use_any_scale_when_all_nodes_have_one() -> None:
    job = Cluster()
    job.start({"a": "300", "b": "150", "c": "150"}, a=0.1, b=0.2, c=0.2)
    assert job.counts == (6, 3, 3)


def test_new_worker_inherits_speed_estimate_of_its_node() -> None:
    job = Cluster()
    job.start(a=0.1, b=0.1, c=0.4)
    job.train(20)
    job.change(a=0.1, b=0.1)
    assert job.counts == (6, 6)
    job.change(a=0.1, b=0.1, c=0.4)
    assert job.counts == (6, 5, 1)
    job.publish(
        world(9, member("a-0"), member("b-0"), member("c-7")), WorkerCaughtUp("c-7", 1, 9, 1)
    )
    assert job.counts == (6, 5, 1)


def test_fast_spare_replaces_slow_worker_when_slots_are_scarce() -> None:
    job = Cluster(slots=2)
    job.start({"b": "1"}, a=0.1, b=0.5, c=0.1)
    assert job.counts == (1, 1, 0)
    job.train(20)
    assert job.counts == (1, 0, 1)


@pytest.mark.parametrize("seed", [0, 1, 5])
@pytest.mark.slow
def test_throughput_is_near_optimal_in_random_histories(seed: int) -> None:
    """Nodes join, leave and slow down at random.

    Throughput is compared with the optimal and the even split.
    """
    rng = random.Random(seed)
    slots = rng.choice((8, 12, 32))
    speeds = {f"n{i}": 0.1 * rng.choice((1, 1, 1, 1.2, 2, 4, 15)) for i in range(6)}
    job = Cluster(slots=slots)
    job.start(**dict(list(speeds.items())[: rng.randint(2, 4)]))
    best = even = 0.0
    for _ in range(25):
        seconds = rng.choice((5, 30, 120, 300))
        job.train(seconds)
        now = list(job.seconds.values())
        best += seconds / optimal_step_seconds(slots, now)
        even += seconds / step_seconds(
            tuple(r.end - r.first for r in split(slots, list(job.seconds))), job.seconds
        )
        what = rng.random()
        if what < 0.4:  # A node joins or leaves.
            node = rng.choice(list(speeds))
            present = {n: s for n, s in job.seconds.items() if n != node}
            if node not in job.seconds or not present:
                present[node] = speeds[node]
            job.change(**present)
        elif what < 0.6:  # Background load on a node starts or stops.
            node = rng.choice(list(job.seconds))
            job.seconds[node] = speeds[node] * rng.choice((1, 1, 3))
    assert job.steps > 0.8 * best
    assert job.steps > 0.98 * even


def test_speeds_are_relative_to_median_node() -> None:
    job = Cluster()
    job.start(a=0.2, b=0.4, c=0.2, d=0.1)
    job.train(20)
    assert job.state.plan.speeds == {"a-0": 1.0, "b-0": 0.5, "c-0": 1.0, "d-0": 2.0}
