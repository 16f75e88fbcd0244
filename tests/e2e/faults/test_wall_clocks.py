"""A job whose nodes and services have wall clocks that freeze and jump."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from harness.events import job_events
from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT, until
from support.runs.local_job import LocalJob
from support.runs.wall_clock import NoCompiler, WallClock


def by_worker(world: dict[str, Any], field: str) -> dict[str, Any]:
    return {member["worker"]: member[field] for member in world["members"]}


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
    job.pace = 0.1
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
    log = job_events(sandbox, "j", follow=True)
    for offsets in ((0.0, 0.0, 600.0), (-300.0, 300.0, -300.0), (900.0, -300.0, 0.0)):
        for clock, offset in zip(clocks.values(), offsets, strict=True):
            clock.ahead(offset)
        log.wait_for("checkpoint.committed", len(job.events("checkpoint.committed")) + 2)
    assert job.worlds()[-1]["generation"] == world["generation"]
    alerts = {
        e["alert"] for e in job.events("monitor.alert")[earlier_alerts:] if e["state"] == "raised"
    }
    assert alerts.isdisjoint(
        {"heartbeats-missed", "no-progress", "checkpoint-overdue", "link-errors"}
    )

    job.stop()
    assert negative_durations([row["event"] for row in sandbox.json("events", "--job", "j")]) == []
    kept = [row["step"] for row in sandbox.json("checkpoints", "ls", "--job", "j")]
    assert kept == sorted(kept, reverse=True)
    assert kept[0] == job.check()
