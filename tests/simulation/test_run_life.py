"""Nodes come, are told to leave and are killed in any order, around the last step of a run and around a stop."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Collection

import pytest

from reknit.events import JobSubmitted
from reknit.run import lifecycle
from reknit.run.lifecycle import Begin, Join, JoiningNode, Late
from reknit.worker.ring.checkpoint_timing import LeaveCheckpoint
from support.membership.run_model import GRACE, Job

SEEDS = 80
"""In the default run; REKNIT_HISTORIES says another number, REKNIT_SEED with which it begins."""


def wait(job: Job, holds: Callable[[], bool], seconds: float) -> bool:
    """Let time pass until it holds; False if it does not within so many seconds."""
    until = job.now + seconds
    while not holds() and job.now < until:
        job.run(0.05)
    return holds()


def upheaval(job: Job, chance: random.Random, nodes: str) -> bool:
    """Nodes are told to leave, killed and given again, within half a second; False if somebody stopped the run."""
    how = chance.choice(["told", "told", "mixed", "mixed", "stop"])
    spread = chance.choice([0.0, 0.02, 0.5])
    if how == "stop":
        job.later(chance.uniform(0.0, spread), job.stop)
    for node in chance.sample(nodes, len(nodes)):
        at = chance.uniform(0.0, spread)
        fate = chance.choice(["told", "killed", "told twice", "killed and given", "nothing"]) if how == "mixed" else how
        if fate in ("told", "told twice"):
            job.later(at, lambda node=node: job.sigterm(node))
        if fate == "told twice":
            job.later(at + chance.uniform(0.0, 0.3), lambda node=node: job.sigterm(node))
        if fate.startswith("killed"):
            job.later(at, lambda node=node: job.sigkill(node))
        if fate == "killed and given":
            job.later(at + chance.uniform(0.1, 1.0), lambda node=node: job.give(node))
    job.run(chance.uniform(1.6, 2.5))
    for node in nodes:  # whoever is left or has come again
        launcher = job.launchers.get(node)
        if launcher is not None and not launcher.polite:
            job.later(chance.uniform(0.0, 0.5), lambda node=node: job.sigterm(node))
    return how != "stop"


def play(seed: int) -> Job:
    """One history: the platform gives nodes and takes them away until the run is completed; then some come too late."""
    chance = random.Random(seed)
    least, most = chance.choice([(1, 1), (1, 3), (2, 2), (2, 4), (3, 3)])
    nodes = "abcd"[:most]
    identity = chance.choice(["", "uid-7"])
    job = Job(chance, (least, most), epochs=chance.choice([3, 12]), identity=identity, every=chance.choice([0, 0, 7]))

    def completed() -> bool:
        return job.end is not None and job.end.outcome == "completed"

    upheavals = chance.randrange(1, 4)
    for turn in range(8):
        for node in nodes:
            job.later(chance.uniform(0.0, 0.2), lambda node=node: job.give(node))
        job.run(0.3)
        if turn < upheavals:
            last = job.total - chance.randrange(6)
            if chance.random() < 0.4:
                wait(job, lambda last=last: job.furthest >= last or job.over(), 30.0)
            else:
                job.run(chance.uniform(0.0, 2.0))
            upheaval(job, chance, nodes)
        assert wait(job, job.over, 2 * GRACE), f"{sorted(job.launchers)} do not end"
        job.run(0.5)
        job.look()
        if completed():
            break
    assert completed(), "it does not come to its end"
    if identity:
        runs = len([e for _, e, _ in job.log if isinstance(e, JobSubmitted)])
        job.late.clear()
        for place, node in enumerate((*nodes, "z")):
            job.later(0.1 * place, lambda node=node: job.give(node))
        job.run(1.0)
        assert job.late == [*nodes, "z"], "a late node has something to do"
        assert len([e for _, e, _ in job.log if isinstance(e, JobSubmitted)]) == runs, "a late node begins a run"
    return job


def seeds() -> range:
    begin = int(os.environ.get("REKNIT_SEED", "0"))
    return range(begin, begin + int(os.environ.get("REKNIT_HISTORIES", str(SEEDS))))


def broken(seed: int) -> list[str]:
    """What did not hold in a history."""
    try:
        return play(seed).broken
    except AssertionError as error:
        return [str(error).partition("\n")[0]]


@pytest.mark.timeout(3600)
def test_any_order_of_signals_deaths_and_newcomers() -> None:
    """Never two runs from one identity, never a lost checkpoint that was reported; who leaves as asked saves all."""
    found = {seed: what for seed in seeds() if (what := broken(seed))}
    assert not found, "\n".join(f"REKNIT_SEED={seed}: {'; '.join(what)}" for seed, what in found.items())


def forgets_the_dead(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reknit.services.checkpoint.state.without", lambda flight, _gone, _members: flight)


def waits_for_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaveCheckpoint, "is_due", lambda _self, _now, _step: False)
    monkeypatch.setattr(LeaveCheckpoint, "remaining", lambda _self, _now: 0.0)


def begins_anew(monkeypatch: pytest.MonkeyPatch) -> None:
    right = lifecycle.come

    def come(job: str, life: lifecycle.RunLife, comer: JoiningNode, alive: Collection[str]) -> Begin | Join | Late:
        found = right(job, life, comer, alive)
        return Begin(comer.spec, life.seq) if isinstance(found, Late) else found

    monkeypatch.setattr(lifecycle, "come", come)


def restores_an_older_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Job, "_restorable", lambda self: min((step for _, _, step in self.disk), default=-1))


@pytest.mark.parametrize("mistake", [forgets_the_dead, waits_for_nothing, begins_anew, restores_an_older_one])
def test_a_mistake_is_found(mistake: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    mistake(monkeypatch)
    assert any(broken(seed) for seed in range(200))
