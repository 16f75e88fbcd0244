"""Membership changes with real launchers, agents, workers and services."""

from __future__ import annotations

import dataclasses
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT, until
from support.runs.local_job import LocalJob
from support.runs.probes import poll
from support.runs.step_notes import SCRIPT
from support.runs.wall_clock import NoCompiler, WallClock

LAST_CALL = 2.0
WORKERS = {"a-0", "b-0", "c-0"}
RAISES_ON_REQUEST = SCRIPT.replace(
    "        optimizer.step()\n",
    "        optimizer.step()\n"
    "        if (directory / f'raise-{ring.id}').exists():\n"
    "            (directory / f'raise-{ring.id}').unlink()\n"
    "            raise ValueError(f'injected into {ring.id}')\n",
)


@dataclasses.dataclass
class History:
    """``settled`` holds the membership after all nodes have joined, and after each recovery."""

    job: LocalJob
    settled: list[dict[str, Any]]
    exit_codes: list[int]


@pytest.fixture(scope="module")
def history(module_sandbox: Sandbox) -> History:
    """Three nodes start one by one for two places.

    Then an active worker fails until the restart budget is spent.
    """
    job = LocalJob(module_sandbox, "j", script=RAISES_ON_REQUEST)
    job.up()
    flags = (
        "--ring",
        "--nnodes",
        "1:2",
        "--spares",
        "1",
        "--last-call",
        str(LAST_CALL),
        "--max-restarts",
        "3",
    )
    for node in "abc":
        job.start_node(node, *flags)
        until(
            lambda node=node: any(s.worker == f"{node}-0" for s in job.steps()),
            f"node {node}",
            TIMEOUT,
            every=0.2,
        )
    job.wait_until_training(WORKERS, slots=())
    settled = job.worlds()[-1:]
    for victim in sorted(WORKERS):
        pid = job.pid(victim)
        (job.directory / f"raise-{victim}").touch()
        until(
            lambda victim=victim, pid=pid: job.pid(victim) != pid,
            f"a new {victim}",
            TIMEOUT,
            every=0.2,
        )
        job.wait_until_training(WORKERS, slots=())
        settled.append(job.worlds()[-1])
    (job.directory / "raise-a-0").touch()
    return History(job, settled, [launcher.wait(TIMEOUT) for launcher in job.launchers.values()])


def by_worker(world: dict[str, Any], field: str) -> dict[str, Any]:
    return {member["worker"]: member[field] for member in world["members"]}


def test_training_starts_after_the_last_call_and_later_nodes_join_gracefully(
    history: History,
) -> None:
    first, *later = (
        w for w in history.job.worlds() if w["generation"] <= history.settled[0]["generation"]
    )
    assert by_worker(first, "role") == {"a-0": "active"}
    assert first["at"] - history.job.events("worker.registered")[0]["at"] > 0.9 * LAST_CALL
    assert later
    assert all(world["planned"] for world in later)


def test_spare_takes_over_from_a_failed_worker(history: History) -> None:
    spares = [
        [name for name, role in by_worker(w, "role").items() if role == "spare"]
        for w in history.settled
    ]
    assert spares == [["c-0"], ["a-0"], ["b-0"], ["c-0"]]
    for victim, before, after in zip(
        sorted(WORKERS), history.settled, history.settled[1:], strict=False
    ):
        assert dict(by_worker(after, "pid").items() - by_worker(before, "pid").items()).keys() == {
            victim
        }


def test_failures_on_all_nodes_share_one_restart_budget(history: History) -> None:
    assert [world["restarts"] for world in history.settled] == [0, 1, 2, 3]
    assert history.exit_codes == [1, 1, 1]
    (end,) = history.job.events("job.finished")
    assert (end["outcome"], end["root_worker"]) == ("failed", "a-0")
    assert "injected into a-0" in end["reason"]


def test_every_step_matches_the_failure_free_run(history: History) -> None:
    history.job.check()


def fake_clock(file: Path) -> WallClock:
    try:
        clock = WallClock(file)
    except NoCompiler as error:
        pytest.skip(str(error))
    clock.ahead(3600.0)
    assert clock.read() > time.time() + 3000.0, "the preloaded library has no effect"
    return clock


def negative_durations(value: Any, path: str = "") -> list[str]:
    if isinstance(value, dict):
        return [
            found
            for key, inner in value.items()
            for found in negative_durations(inner, f"{path}.{key}")
        ]
    if isinstance(value, list):
        return [found for inner in value for found in negative_durations(inner, path)]
    return (
        [f"{path}: {value}"]
        if "seconds" in path and isinstance(value, int | float) and value < 0
        else []
    )


def test_job_tolerates_frozen_and_jumping_wall_clocks(sandbox: Sandbox) -> None:
    clocks = {
        name: fake_clock(sandbox.directory / f"clock-{name}") for name in ("services", "a", "b")
    }
    frozen_at = float(int(time.time()))
    for clock in clocks.values():
        clock.freeze(frozen_at)
    job = LocalJob(sandbox, "j")
    job.up(clocks["services"].env)
    for node in "ab":
        job.start_node(
            node, "--ring", "--nnodes", "2", "--checkpoint-every-seconds", "1", env=clocks[node].env
        )
    job.wait_until_training({"a-0", "b-0"})

    # Although all timestamps are equal, a replacement gets a higher incarnation.
    before = job.worlds()[-1]
    os.kill(by_worker(before, "pid")["b-0"], signal.SIGKILL)
    until(
        lambda: len({step.pid for step in job.steps()}) == 3, "the replacement", TIMEOUT, every=0.2
    )
    job.wait_until_training({"a-0", "b-0"})
    world = job.worlds()[-1]
    assert by_worker(world, "incarnation")["b-0"] > by_worker(before, "incarnation")["b-0"]
    assert {step.time for step in job.steps()} == {frozen_at}

    earlier_alerts = len(job.events("monitor.alert"))
    for offsets in ((0.0, 0.0, 600.0), (-300.0, 300.0, -300.0), (900.0, -300.0, 0.0)):
        for clock, offset in zip(clocks.values(), offsets, strict=True):
            clock.ahead(offset)
        target = len(job.events("checkpoint.committed")) + 2
        poll(
            lambda target=target: len(job.events("checkpoint.committed")) >= target,
            "two more checkpoints",
        )
    assert job.worlds()[-1]["generation"] == world["generation"]
    alerts = {
        e["alert"] for e in job.events("monitor.alert")[earlier_alerts:] if e["state"] == "raised"
    }
    assert alerts.isdisjoint(
        {"heartbeats-missed", "no-progress", "checkpoint-overdue", "node-unreachable"}
    )

    job.stop()
    assert negative_durations([row["event"] for row in sandbox.json("events", "--job", "j")]) == []
    kept = [row["step"] for row in sandbox.json("checkpoints", "ls", "--job", "j")]
    assert kept == sorted(kept, reverse=True)
    assert kept[0] == job.check()
