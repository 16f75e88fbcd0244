"""Tests for when the ring takes a checkpoint, and for how long a leaving worker waits for one."""

from __future__ import annotations

import functools
import math

import pytest

from reknit.checkpoint.policy import CheckpointSchedule
from reknit.job.sampling.micro_batch_assignment import split
from reknit.worker.ring.collective.step_agreement import (
    Committed,
    SaveActivity,
    SaveStatus,
    StepRequests,
    decide,
)
from reknit.worker.ring.protocol.checkpoint_requests import CheckpointRequests

GRACE = 30.0


class Ring:
    """A ring that needs two workers, and whose steps take one second."""

    def __init__(self, every_steps: int = 0) -> None:
        self.workers = {
            name: CheckpointRequests(CheckpointSchedule(every_steps), GRACE, 0.0) for name in "ab"
        }
        self.step = 0
        self.generation = 1
        self.leaving: frozenset[str] = frozenset()
        self.released: frozenset[str] = frozenset()

    def run(self, steps: int, activity: SaveActivity = SaveActivity.IDLE) -> list[int]:
        """Run steps, and return those at which a checkpoint was taken."""
        taken = []
        names = list(self.workers)
        owners = split(4, names)
        for step in range(self.step, self.step + steps):
            statuses = [
                one.begin_step(step + 1, step, activity, training_step=step)
                for one in self.workers.values()
            ]
            requests = StepRequests(
                leaving=self.leaving, saving=functools.reduce(SaveStatus.merge, statuses)
            )
            decision = decide(
                requests,
                owners,
                4,
                generation=1,
                ring=names,
                up_to_date_workers=names,
                too_few=lambda staying: len(staying) < 2,
            )
            for one in self.workers.values():
                one.follow(step + 1, Committed(step, self.generation, owners, decision, 0, 0))
            self.released = decision.leaving
            if decision.checkpoint:
                taken.append(step + 1)
        self.step += steps
        return taken

    def leave(self, *workers: str) -> None:
        self.leaving = frozenset(workers)
        for worker in workers:
            self.workers[worker].leave_requested(self.step, self.step)


def test_default_interval_applies_unless_another_is_set() -> None:
    assert Ring().run(700) == [300, 600]
    assert Ring(every_steps=350).run(700) == [350, 700]


@pytest.mark.parametrize("activity", [SaveActivity.WRITING, SaveActivity.COMMITTING])
def test_checkpoint_is_postponed_while_another_is_in_progress(activity: SaveActivity) -> None:
    ring = Ring(every_steps=10)
    assert (ring.run(10), ring.run(14, activity), ring.run(6)) == ([10], [], [25, 30])


def test_request_causes_one_checkpoint_even_if_a_worker_receives_it_late() -> None:
    ring = Ring()
    ring.workers["a"].request(3)
    assert ring.run(9) == [3]
    ring.workers["b"].request(3)
    assert ring.run(9) == []


@pytest.mark.parametrize(("was_committed", "taken"), [(True, [20]), (False, [13, 20])])
def test_checkpoint_is_repeated_only_if_it_has_lost_a_writer(
    was_committed: bool, taken: list[int]
) -> None:
    ring = Ring(every_steps=10)
    ring.run(11)
    if was_committed:
        ring.workers["a"].record_saved(10)
    ring.workers["b"] = CheckpointRequests(CheckpointSchedule(10), GRACE, 0.0)
    ring.generation += 1
    assert ring.run(9) == taken


@pytest.mark.parametrize("outcome", ["committed", "failed", "blocked"])
def test_worker_stays_until_its_checkpoint_ends_if_too_few_would_remain(outcome: str) -> None:
    ring = Ring()
    ring.run(7)
    ring.leave("b")
    assert (ring.run(1), ring.run(5, SaveActivity.WRITING), ring.released) == ([8], [], set())
    if outcome == "committed":
        ring.workers["a"].record_saved(8)
    taken = ring.run(22, SaveActivity.WRITING) if outcome == "blocked" else ring.run(2)
    assert (taken, ring.released) == ([], {"b"})


def test_ring_stops_immediately_when_all_workers_leave() -> None:
    ring = Ring()
    ring.run(7)
    ring.leave("a", "b")
    assert (ring.run(1), ring.released) == ([], {"a", "b"})


def test_worker_waits_for_a_ring_during_half_of_its_grace_period() -> None:
    worker = Ring().workers["a"]
    assert (worker.waits_for_ring(0.0, 7), worker.seconds_left_to_save(0.0)) == (False, math.inf)
    worker.leave_requested(0.0, 7)
    worker.record_saved(7)
    assert [worker.waits_for_ring(*at) for at in ((1.0, 7), (1.0, 8), (16.0, 8))] == [
        False,
        True,
        False,
    ]
    assert 0.0 < worker.seconds_left_to_save(20.0) < 10.0


def test_worker_does_not_wait_when_checkpoints_are_disabled() -> None:
    worker = CheckpointRequests(None, GRACE, 0.0)
    worker.leave_requested(0.0, 7)
    assert (
        worker.waits_for_ring(0.0, 7),
        worker.waits_for_save(0.0),
        worker.is_urgent(29.0),
    ) == (
        False,
        False,
        False,
    )


def test_checkpoint_of_discarded_steps_does_not_count_as_saved() -> None:
    ring = Ring()
    ring.workers["b"].record_saved(50)
    ring.run(1)
    assert [worker.saved_steps for worker in ring.workers.values()] == [0, 0]
