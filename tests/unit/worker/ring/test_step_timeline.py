"""What a worker tells of a step: which steps, and which phases."""

from __future__ import annotations

from itertools import pairwise

import torch

from reknit.worker.ring.step_timeline import StepTrace, Timeline, is_traced


def test_few_steps_are_told_and_the_newest_is_never_long_ago() -> None:
    told = [step for step in range(20_000) if is_traced(step)]
    assert told[:11] == [10, 20, 30, 40, 50, 60, 70, 80, 90, 100, 120]
    assert {1000, 1200, 10_000, 12_000} <= set(told)
    assert 1020 not in told
    assert len(told) == 9 + 45 + 45 + 5
    assert all(after <= 1.2 * before for before, after in pairwise(told[9:]))


def step(timeline: Timeline, number: int, slots: int, *, backward: bool = True) -> None:
    """Go through a step as the main thread does."""
    timeline.mark("step.script")
    for slot in range(slots):
        timeline.fetched(slot)
        if backward:
            timeline.mark("step.forward")
            timeline.mark("step.backward")
        timeline.computed()
    timeline.result(number, 1, opens=True)


def test_a_told_step_has_its_phases_one_after_the_other_and_the_optimizer_within() -> None:
    told: list[StepTrace] = []
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.1)
    timeline = Timeline(told.append, [optimizer])
    for number in range(30):
        optimizer.step()
        step(timeline, number, 2, backward=number < 15)
    timeline.close()
    optimizer.step()
    first, second = told
    assert (first.step, second.step) == (10, 20)
    slot = ["data", "forward", "backward"]
    assert [p.name for p in first.phases] == [
        f"step.{name}" for name in ("optimizer", "script", *slot, *slot, "reduce")
    ]
    assert [(p.name, p.slot) for p in second.phases[2:6]] == [
        ("step.data", 0),
        ("step.compute", 0),
        ("step.data", 1),
        ("step.compute", 1),
    ]
    optimized, *phases = first.phases
    assert first.began <= phases[0].began <= optimized.began <= optimized.ended <= phases[0].ended
    assert [p.began for p in phases[1:]] == [p.ended for p in phases[:-1]]


def test_a_worker_that_computed_nothing_or_missed_steps_tells_nothing() -> None:
    told: list[StepTrace] = []
    timeline = Timeline(told.append)
    for number in range(15):
        step(timeline, number, 0)
    step(timeline, 19, 1)
    step(timeline, 25, 1)
    assert told == []
