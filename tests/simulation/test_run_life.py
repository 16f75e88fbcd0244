"""Randomized tests in which nodes join, leave and are killed around the last step of a run or a
stop request.

The membership service and the launchers' decisions are real here, and the workers are modeled. The
simulation of the ring has real workers instead, but a modeled service and no launchers.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Collection

import pytest

from reknit.events import JobSubmitted
from reknit.job.run import join_policy, lifecycle
from reknit.job.run.join_policy import ExitDecision, JoinDecision, JoiningNode, StartDecision
from support.membership.process_model import Process
from support.membership.run_model import GRACE, Job

SEEDS = 30
"""Default number of histories.

REKNIT_HISTORIES overrides it, and REKNIT_SEED sets the first seed.
"""


def wait(job: Job, condition: Callable[[], bool], seconds: float) -> bool:
    """Advance time until `condition` is true, and return False if that takes longer than
    `seconds`.
    """
    until = job.now + seconds
    while not condition() and job.now < until:
        job.run(0.05)
    return condition()


def disrupt(job: Job, rng: random.Random, nodes: str) -> bool:
    """Terminate, kill and restart random nodes, and return False if the run was stopped instead."""
    how = rng.choice(["terminated", "terminated", "mixed", "mixed", "stop"])
    spread = rng.choice([0.0, 0.02, 0.5])
    if how == "stop":
        job.later(rng.uniform(0.0, spread), job.stop)
    for node in rng.sample(nodes, len(nodes)):
        at = rng.uniform(0.0, spread)
        fate = (
            rng.choice(
                ["terminated", "killed", "terminated twice", "killed and restarted", "nothing"]
            )
            if how == "mixed"
            else how
        )
        if fate in ("terminated", "terminated twice"):
            job.later(at, lambda node=node: job.sigterm(node))
        if fate == "terminated twice":
            job.later(at + rng.uniform(0.0, 0.3), lambda node=node: job.sigterm(node))
        if fate.startswith("killed"):
            job.later(at, lambda node=node: job.sigkill(node))
        if fate == "killed and restarted":
            job.later(at + rng.uniform(0.1, 1.0), lambda node=node: job.launch(node))
    job.run(rng.uniform(1.6, 2.5))
    for node in nodes:  # Terminate the nodes that survived or were restarted.
        launcher = job.launchers.get(node)
        if launcher is not None and not launcher.terminating:
            job.later(rng.uniform(0.0, 0.5), lambda node=node: job.sigterm(node))
    return how != "stop"


def play(seed: int) -> Job:
    """Simulate a scheduler that starts and preempts nodes until the run completes, and then starts
    late nodes.
    """
    rng = random.Random(seed)
    least, most = rng.choice([(1, 1), (1, 3), (2, 2), (2, 4), (3, 3)])
    nodes = "abcd"[:most]
    identity = rng.choice(["", "uid-7"])
    job = Job(
        rng,
        (least, most),
        epochs=rng.choice([3, 12]),
        identity=identity,
        every=rng.choice([0, 0, 7]),
    )

    def completed() -> bool:
        # If a signal may have cut the main process's script short, the next run repeats its end.
        state = job.run_state
        return state.end is not None and state.end.outcome == "completed" and not state.awaited_node

    disruptions = rng.randrange(1, 4)
    for turn in range(8):
        for node in nodes:
            job.later(rng.uniform(0.0, 0.2), lambda node=node: job.launch(node))
        job.run(0.3)
        if turn < disruptions:
            last = job.total - rng.randrange(6)
            if rng.random() < 0.4:
                wait(job, lambda last=last: job.furthest >= last or job.over(), 30.0)
            else:
                job.run(rng.uniform(0.0, 2.0))
            disrupt(job, rng, nodes)
        assert wait(job, job.over, 2 * GRACE), f"launchers {sorted(job.launchers)} did not exit"
        job.run(0.5)
        job.check_saved()
        if completed():
            break
    assert completed(), "the run did not complete"
    if identity:
        runs = len([e for _, e, _ in job.log if isinstance(e, JobSubmitted)])
        job.late.clear()
        for place, node in enumerate((*nodes, "z")):
            job.later(0.1 * place, lambda node=node: job.launch(node))
        job.run(1.0)
        assert job.late == [*nodes, "z"], "a late node did not exit immediately"
        assert len([e for _, e, _ in job.log if isinstance(e, JobSubmitted)]) == runs, (
            "a late node started a new run"
        )
    return job


def seeds() -> range:
    begin = int(os.environ.get("REKNIT_SEED", "0"))
    return range(begin, begin + int(os.environ.get("REKNIT_HISTORIES", str(SEEDS))))


def violations(seed: int) -> list[str]:
    """Return the guarantees that were violated in the history with this seed."""
    try:
        return play(seed).violations
    except AssertionError as error:
        return [str(error).partition("\n")[0]]


@pytest.mark.timeout(3600)
@pytest.mark.slow
def test_run_completes_under_random_signals_kills_and_joins() -> None:
    """A run ID starts only one run, reported checkpoints are never lost, and a graceful exit saves
    all steps.
    """
    found = {seed: what for seed in seeds() if (what := violations(seed))}
    assert not found, "\n".join(
        f"REKNIT_SEED={seed}: {'; '.join(what)}" for seed, what in found.items()
    )


def ignore_dead_writers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Job, "_final_writers", lambda self, _ring: tuple(self.workers))


def skip_final_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Process, "waits_for_ring", lambda _self, _now: False)


def start_new_run_for_late_node(monkeypatch: pytest.MonkeyPatch) -> None:
    right = join_policy.decide_join

    def decide_join_wrongly(
        job: str, state: lifecycle.RunState, node: JoiningNode, alive: Collection[str]
    ) -> StartDecision | JoinDecision | ExitDecision:
        found = right(job, state, node, alive)
        return StartDecision(node.spec, state.seq) if isinstance(found, ExitDecision) else found

    monkeypatch.setattr(join_policy, "decide_join", decide_join_wrongly)


def restore_oldest_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        Job, "_restorable", lambda self: min((step for _, _, step in self.disk), default=-1)
    )


@pytest.mark.parametrize(
    "bug",
    [
        ignore_dead_writers,
        skip_final_checkpoint,
        start_new_run_for_late_node,
        restore_oldest_checkpoint,
    ],
)
def test_injected_bug_is_detected(
    bug: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    bug(monkeypatch)
    assert any(violations(seed) for seed in range(200))
