"""Faults at every moment of a ring, and random histories. `Run.play` checks the invariants."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from typing import Any

import pytest

from reknit.events import RingBroken, WorldChanged
from reknit.worker.ring import agreement, audits
from reknit.worker.ring.job.ledger import Ledger
from support.ring.simulation import model
from support.ring.simulation.links import Links
from support.ring.simulation.run import Action, Run, join, restart, stop
from support.ring.simulation.worker import Worker

FAILURES: list[Action] = [
    Worker.kill,
    restart,
    Worker.freeze,
    Worker.freeze_forever,
    Worker.reset_link,
    Worker.corrupt_link,
]
PLANNED: list[Action] = [join, Worker.drain]


def tour(size: int) -> Run:
    """Return a short run that has each kind of exchange."""
    run = Run(0, size, steps=5, evaluations={("before", 1), ("after", 3), ("end", 5)})
    return run.after(1, "a", join).after(2, "b", Worker.drain)


def trainer_tour(size: int) -> Run:
    return Run(0, size, steps=3, has_trainer=True).after(1, "a", join).after(2, "a", Worker.drain)


def fail_at_each_moment(
    fault: Action, size: int, stride: int = 1, tour: Callable[[int], Run] = tour
) -> None:
    for moment in range(1, tour(size).play().moments + 1, stride):
        run = tour(size)
        run.faults[moment] = fault
        run.play()
        assert run.moments >= moment
        assert not {"Diverged", "RefusedByJob"}.intersection(run.outcomes)


def play_history(seed: int, *, has_trainer: bool = False) -> Run:
    rng = random.Random(seed)
    size = rng.randint(1, 5)
    steps = rng.randint(2, 7)
    points = [(stage, n) for stage in ("before", "after", "end") for n in range(steps + 1)]
    run = Run(
        seed,
        size=size,
        steps=steps,
        min_nodes=rng.choice([1, rng.randint(1, size)]),
        max_active=rng.randint(1, 7),
        breaks_at=rng.choice([None, None, rng.randint(1, steps)]),
        evaluations=() if has_trainer else rng.sample(points, rng.randint(0, steps)),
        has_trainer=has_trainer,
        counts_steps=rng.random() < 0.3,
        is_erratic=True,
    )
    is_planned = rng.random() < 0.25
    kinds = PLANNED if is_planned else [*FAILURES, *PLANNED] * 3 + [stop]
    count = rng.randint(1, 6)
    has_flip = not is_planned and size > 2 and rng.random() < 0.3
    if has_flip:
        run.after(rng.randint(1, steps), rng.choice("abc"), Worker.flip_bit)
        count = size - 2  # A healthy worker must remain to notice the flip.
    elif not is_planned and rng.random() < 0.2:
        rng.choice(run.workers).breaks_at = rng.randint(1, steps)
    moment = 0
    for _ in range(count):  # Half of the faults hit the recovery from the previous one.
        soon = moment + rng.randint(1, 10 * size)
        moment = rng.choice([soon, rng.randint(1, 20 * size * (steps + 1))])
        run.faults[moment] = rng.choice(kinds)

    run.play()
    if is_planned and all(world.planned for world in run.events(WorldChanged)[1:-1]):
        assert not run.recomputed, seed
    assert "RefusedByJob" not in run.outcomes, seed
    assert has_flip or "Diverged" not in run.outcomes, seed
    return run


def play_histories(count: int) -> None:
    for seed in range(count):
        play_history(seed)


def test_tour_has_a_planned_join_a_planned_departure_and_checkpoints() -> None:
    run = tour(2).play()
    worlds = [(len(world.members), world.planned) for world in run.events(WorldChanged)]
    assert worlds[:3] == [(2, False), (3, True), (2, True)]
    assert run.outcomes == ["finished", "left", "finished"]
    assert list(run.checkpoints) == [3, 5]
    assert not run.recomputed
    assert not run.events(RingBroken)


def test_worker_can_die_at_every_send_and_receive(exhaustive: bool) -> None:
    fail_at_each_moment(Worker.kill, size=2, stride=1 if exhaustive else 11)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [*FAILURES, *PLANNED, stop])
def test_anything_can_happen_at_every_send_and_receive(fault: Action) -> None:
    fail_at_each_moment(fault, size=3)


def test_trainer_can_die_at_every_send_and_receive(exhaustive: bool) -> None:
    fail_at_each_moment(Worker.kill, size=2, stride=1 if exhaustive else 11, tour=trainer_tour)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [*FAILURES, *PLANNED, stop])
def test_anything_can_happen_to_a_trainer_at_every_send_and_receive(fault: Action) -> None:
    fail_at_each_moment(fault, size=3, tour=trainer_tour)


@pytest.mark.parametrize("count", [25, pytest.param(1500, marks=pytest.mark.slow)])
def test_random_histories_of_a_trainer(count: int) -> None:
    for seed in range(count):
        play_history(seed, has_trainer=True)


def test_random_histories() -> None:
    play_histories(50)


@pytest.mark.slow
def test_many_random_histories() -> None:
    play_histories(int(os.environ.get("REKNIT_HISTORIES", "3000")))


def test_seed_determines_the_history() -> None:
    for seed in range(5):
        first, second = play_history(seed), play_history(seed)
        assert (first.moments, first.computed) == (second.moments, second.computed)
        assert first.rng.getstate() == second.rng.getstate()


def fold_without_vote(
    links: Links, kind: type, update: Callable[[Any], Any], fold: Any = Links.fold
) -> Any:
    return update(None) if kind is int else fold(links, kind, update)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "mutant", "violation"),
    [
        (Links, "fold", fold_without_vote, "a survivor has lost its state"),
        (agreement, "missed_commit", lambda reports: [], "a survivor has lost its state"),
        (agreement.Proposal, "merge", lambda self, later: later, "wrong metrics"),
        (audits.Audit, "is_scheduled", lambda _, position: position.step == 0, "was not audited"),
        (Ledger, "flush", lambda *_: None, "has no record"),
        (model.Saving, "save_final", lambda *_, **__: None, "was not saved"),
        (Links, "abort", lambda links: None, "deadlock"),
    ],
)
def test_simulation_catches_a_broken_protocol(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, mutant: object, violation: str
) -> None:
    monkeypatch.setattr(owner, name, mutant)
    with pytest.raises(AssertionError, match=violation):
        play_histories(3000)  # This ends at the first violation.
