"""Tests for workers that join a running ring, and receive its state from a member."""

from __future__ import annotations

import os
import random
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from reknit.config.child_process_env import Endpoint
from reknit.events import (
    RingBroken,
    RingRecovered,
    WorkerDiverged,
    WorkerFailed,
    WorkerFinished,
    WorkerLeaving,
    WorkerRefused,
)
from support.scripts.joining import SLOTS, STEPS
from support.services.ledger_records import verify
from support.worker_group import WorkerGroup, alone

SCRIPT = "support.scripts.joining:train"
HELD = 3
EACH_TRANSPORT = pytest.mark.parametrize("transport", ["tcp", "gloo"])


@pytest.fixture
def group(endpoint: Endpoint, tmp_path: Path) -> Iterator[WorkerGroup]:
    with WorkerGroup(endpoint, tmp_path, SCRIPT) as group:
        yield group


def start_members(group: WorkerGroup, **options: Any) -> None:
    """Start w0 and w1, and hold both in step `HELD`. The options also apply to later workers."""
    group.options |= options
    group.start("w0", "w1", hold=dict.fromkeys(("w0", "w1"), (HELD, 0)))
    group.world("w0", "w1")
    group.held("w0", "w1")


def replace_w1(group: WorkerGroup, *joining: str) -> None:
    """Replace a member, so that the joining workers receive the state in step `HELD`."""
    group.kill("w1")
    group.world("w0", *joining)
    group.go("w0")


def finish(group: WorkerGroup, *names: str) -> dict[str, Any]:
    """Check that these workers end with the state of a single one, and return their results."""
    results = group.finish(*names)
    expected = alone(SCRIPT, group.directory, **group.options)
    assert [result["final"] for result in results.values()] == [expected["final"]] * len(names)
    if "w0" in names:
        assert results["w0"]["completed"] == expected["completed"]
    return results


@EACH_TRANSPORT
@pytest.mark.slow
def test_planned_join_recomputes_nothing(group: WorkerGroup, transport: str) -> None:
    group.transport = transport
    start_members(group, steps=200)
    group.join("w2", "w0", "w1")
    results = finish(group, "w0", "w1", "w2")
    assert sum(result["computed"] for result in results.values()) == 200 * SLOTS
    assert not group.of(RingBroken)


@pytest.mark.slow
@pytest.mark.parametrize("verifies", [False, True])
def test_changes_before_the_micro_batch_loop_apply_once(group: WorkerGroup, verifies: bool) -> None:
    """The state that w2 receives, and forwards to w3, already includes this step's changes."""
    group.verifies = verifies
    start_members(group, decays=True)
    group.start("w2", "w3")
    replace_w1(group, "w2", "w3")
    results = finish(group, "w0", "w2", "w3")
    assert results["w3"]["completed"] == list(range(HELD, STEPS))
    assert results["w3"]["computed"]
    assert not group.of(WorkerDiverged)


@pytest.mark.slow
def test_worker_without_memory_for_the_state_fails_once(group: WorkerGroup) -> None:
    start_members(group, table_bytes=256 << 20)
    group.start("w2", free_bytes=192 << 20)
    replace_w1(group, "w2")
    group.until(lambda: group.processes["w2"].exitcode)
    group.world("w0")
    finish(group, "w0")
    (refused,) = group.of(WorkerRefused)
    assert refused.worker == "w2"
    assert "bytes of host memory for the state" in refused.reason
    assert not group.of(WorkerFailed)
    assert group.registered("w2").incarnation == 1


@pytest.mark.slow
def test_failure_names_the_step_of_the_received_state(group: WorkerGroup) -> None:
    start_members(group)
    group.start("w2", raises="before")
    replace_w1(group, "w2")
    group.until(lambda: group.of(WorkerFailed))
    (failed,) = group.of(WorkerFailed)
    assert (failed.worker, failed.step, failed.slot) == ("w2", HELD, -1)
    group.world("w0")
    finish(group, "w0")


@pytest.mark.slow
def test_evicted_worker_restarts_instead_of_continuing_its_old_step(group: WorkerGroup) -> None:
    group.start("w0", "w1", hold={"w1": (8, 0)})
    group.start("w2", hold={"w2": (HELD, 0)}, raises="after", raises_from=HELD)
    group.world("w0", "w1", "w2")
    group.held("w2")
    group.world("w0", "w1")
    group.held("w1")
    group.go("w2")
    group.until(lambda: group.registered("w2").incarnation == 2)
    replace_w1(group, "w2")
    group.until(lambda: any(event.restarts for event in group.of(WorkerLeaving)))
    group.world("w0")
    group.until(lambda: group.processes["w2"].exitcode is not None)
    assert not group.of(WorkerFailed), "the rest of the step's body has run"
    finish(group, "w0")


@pytest.mark.slow
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_run_continues_when_the_joining_worker_fails(group: WorkerGroup, fault: int) -> None:
    start_members(group)
    group.start("w2")
    os.kill(group.processes["w2"].pid, fault)
    replace_w1(group, "w2")
    group.until(lambda: "w0" in group.heartbeats and group.heartbeats["w0"].generation == 2)
    group.world("w0")
    finish(group, "w0")


@pytest.mark.slow
def test_worker_that_is_never_admitted_exits_normally(group: WorkerGroup) -> None:
    start_members(group)
    group.start("w2")
    late = group.processes["w2"]
    group.go("w0", "w1")
    finish(group, "w0", "w1")
    group.until(lambda: late.exitcode is not None)
    assert late.exitcode == 0
    assert {event.worker for event in group.of(WorkerFinished)} == {"w0", "w1"}
    assert not group.of(WorkerFailed)


@pytest.mark.slow
def test_member_that_waits_for_the_state_exits_normally_when_the_run_completes(
    group: WorkerGroup,
) -> None:
    start_members(group)
    group.start("w2")
    group.world("w0", "w1", "w2", planned=True)
    group.until(lambda: "w2" in group.heartbeats and group.heartbeats["w2"].phase == "sync")
    group.publish(WorkerFinished(worker="w0", incarnation=1, generation=1, step=STEPS))
    group.until(lambda: group.processes["w2"].exitcode is not None)
    assert group.processes["w2"].exitcode == 0


@EACH_TRANSPORT
@pytest.mark.slow
def test_generations_leak_no_threads_or_descriptors(group: WorkerGroup, transport: str) -> None:
    group.transport = transport
    start_members(group, steps=1_000_000)
    group.go("w0", "w1")
    process = psutil.Process(group.processes["w0"].pid)

    def reconnect() -> None:
        group.world("w0", "w1", planned=True)
        group.until(lambda: group.generation in {e.generation for e in group.of(RingRecovered)})

    reconnect()
    descriptors, threads = process.num_fds(), process.num_threads()
    for _ in range(15):
        reconnect()
    group.until(
        lambda: process.num_fds() <= descriptors + 2 and process.num_threads() <= threads + 2
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("REKNIT_STORMS", "3"))))
def test_result_is_identical_under_random_membership_changes(group: WorkerGroup, seed: int) -> None:
    """The seed fixes the changes but not their timing. Set REKNIT_STORMS to run more seeds."""
    rng = random.Random(seed)
    group.transport, group.shared_memory = [("tcp", True), ("tcp", False), ("gloo", True)][seed % 3]
    group.verifies = rng.random() < 0.5
    group.options |= {"steps": 60, "decays": True, "evaluates": True}
    names = [f"w{number}" for number in range(7)]
    group.start(*names, hold=dict.fromkeys(names, (45, 0)))
    members, waiting = names[:3], names[3:]
    group.world(*members)
    group.until(lambda: all(map(group.caught_up, members)))

    for _ in range(14):
        time.sleep(rng.random() * 0.1)
        change = rng.choice(["kill", "join", "reconnect", "reorder"])
        victim = rng.choice(members)
        if change == "kill" and any(group.caught_up(name) for name in members if name != victim):
            members.remove(victim)
            group.kill(victim)
        elif change == "join" and waiting:
            members.insert(rng.randint(0, len(members)), waiting.pop())
        elif change == "reorder":
            rng.shuffle(members)
        group.world(*members, planned=change != "kill" and rng.random() < 0.5)

    group.go(*members)
    finish(group, *members)
    assert not group.of(WorkerDiverged)
    group.until(lambda: len(group.of(WorkerFinished)) == len(members))
    proof = verify([received.event for received in group.events])
    assert proof.ok, proof.text()
