"""What platforms do every day: nodes are taken away, all at once or by force, and given back, sometimes too late."""

from __future__ import annotations

import random
import signal
import time

import pytest

from support.agents import until
from support.launchers import Place
from support.runs.jobs import PATIENCE, Job

GONE = {"lost", "dead", "finished"}


def give(job: Job, nodes: str, nnodes: str) -> None:
    """Start a launcher for each node, all by the same command."""
    for node in nodes:
        job.node(node, "--nnodes", nnodes)


def take_away(job: Job, chance: random.Random) -> int:
    """SIGTERM to all nodes within half a second; returns the step that the job then stands at, which is on disk."""
    launchers = list(job.launchers.values())
    for launcher in chance.sample(launchers, len(launchers)):
        launcher.signal(signal.SIGTERM)
        time.sleep(chance.choice([0.0, 0.01, chance.uniform(0.0, 0.5 / len(launchers))]))
    assert {launcher.wait(PATIENCE) for launcher in launchers} == {143}
    job.launchers.clear()
    committed = max(step.step for step in job.steps()) + 1
    saved = max(row["step"] for row in job.place.json("checkpoints", "ls", "--job", job.name))
    told = "\n".join(line for launcher in launchers for line in launcher.err[-12:])
    assert saved == committed, f"{committed - saved} steps are lost\n{told}"
    return committed


def goes_on(job: Job, nodes: str, before: int, count: int) -> None:
    """Wait until it trains again, and see that it does so from there."""
    until(lambda: len(job.steps()) > count, "steps after the interruption", PATIENCE)
    again = min(step.step for step in job.steps()[count:])
    assert again == before, f"it went on from step {again}, not {before}"


def states(job: Job) -> dict[str, str]:
    return {worker["worker"]: worker["state"] for worker in job.place.json("status", "--job", job.name)["workers"]}


def runs(job: Job) -> set[str]:
    return {event["run"] for event in job.events("job.submitted")}


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_job_that_is_taken_away_goes_on_and_who_comes_too_late_is_told(place: Place) -> None:
    job = Job(place, "j", epochs=30)
    job.up()
    give(job, "abc", "2:3")
    job.until_trains({"a-0", "b-0", "c-0"})
    job.launchers.pop("c").process.kill()
    until(lambda: states(job).get("c-0") in GONE, "c-0 is lost", 20.0)

    at, count = take_away(job, random.Random(1)), len(job.steps())
    assert place.json("status", "--job", "j")["state"] == "interrupted"
    assert place.json("status", "--all")[0]["ended"].startswith("interrupted at step ")
    give(job, "ab", "2:3")
    goes_on(job, "ab", at, count)
    assert any("--resume never starts at step 0" in launcher.shown for launcher in job.launchers.values())
    job.go()
    assert [launcher.wait(PATIENCE) for launcher in job.launchers.values()] == [0, 0]
    assert job.check() == job.total

    late = job.node("c", "--nnodes", "2:3")
    assert late.wait() == 0
    assert "was completed without this node: there is nothing left to do" in late.shown
    assert f"{job.total} steps" in late.shown
    assert len(runs(job)) == 1
    assert place.json("status", "--all")[0]["ended"] == "completed"
    assert not [e for e in job.events("monitor.alert") if e["alert"] == "job-below-min"], "it was asked for"


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("nnodes", "nodes"), [("2:2", "ab"), ("2:4", "abcd"), ("1:3", "abc")])
def test_no_step_is_lost_however_often_all_nodes_are_taken_away(
    place: Place, nnodes: str, nodes: str, seed: int
) -> None:
    """Three of 27 rounds."""
    job, chance, at, count = Job(place, "j", epochs=100), random.Random(seed), 0, 0
    job.up()
    for _ in range(3):
        give(job, nodes, nnodes)
        goes_on(job, nodes, at, count)
        seen = len(job.steps())
        until(lambda seen=seen: len(job.steps()) > seen + 10, "some steps", PATIENCE)
        time.sleep(chance.uniform(0.0, 3.0))  # others may be joining at this moment
        at, count = take_away(job, chance), len(job.steps())
    job.go()
    give(job, nodes, nnodes)
    assert {launcher.wait(PATIENCE) for launcher in job.launchers.values()} == {0}
    assert job.check() == job.total
    assert len(runs(job)) == 1


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_workers_of_killed_launchers_are_nowhere_after_five_seconds(place: Place) -> None:
    job = Job(place, "j")
    job.up()
    give(job, "a", "1:5")
    chance = random.Random(0)
    for turn in range(5):
        others = [f"{name}{turn}" for name in "bcde"]
        for node in others:
            job.node(node, "--nnodes", "1:5")
        job.until_trains({"a-0", *(f"{node}-0" for node in others)})
        for node in others:
            job.launchers.pop(node).process.kill()
            time.sleep(chance.uniform(0.0, 0.05))
        time.sleep(5.0)
        told = place.json("status", "--job", "j")
        ghosts = {f"{node}-0" for node in others}
        assert ghosts.isdisjoint(told["world"]["members"])
        left = {w["worker"]: w["state"] for w in told["workers"] if w["worker"] in ghosts and w["state"] not in GONE}
        assert not left, left
        learning = {a["subject"] for a in told["alerts"] if a["alert"] in ("worker-joined", "not-caught-up")}
        assert ghosts.isdisjoint(learning)
    job.stop()
