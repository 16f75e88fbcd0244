"""Commands that inspect or change a running ring mode job.

The tests share the job, and the last one finishes it.
"""

from __future__ import annotations

import json
import os
import signal

import pytest

from harness.sandbox import Command, Sandbox
from harness.waiting import TIMEOUT
from support.ipv6 import has_ipv6
from support.runs.probes import (
    SLOW_TRAINING,
    committed_steps,
    events,
    latest_checkpoint_step,
    members,
    poll,
    wait_for_steps,
)


@pytest.fixture(scope="module")
def run(module_sandbox: Sandbox) -> Command:
    """Three workers, which communicate over IPv6 if it is available."""
    host = ("--host", "::1") if has_ipv6() else ()
    script = str(module_sandbox.script("train.py", SLOW_TRAINING))
    flags = ("--job=t", "--node=n", "--nproc-per-node=3", "--checkpoint-every-seconds=86400")
    run = module_sandbox.start("run", "--ring", "--allow-chaos", *flags, *host, script)
    wait_for_steps(run, 5)
    return run


@pytest.fixture
def sandbox(module_sandbox: Sandbox, run: Command) -> Sandbox:
    return module_sandbox


@pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6 loopback")
def test_killed_worker_is_replaced_over_ipv6(sandbox: Sandbox, run: Command) -> None:
    before = members(sandbox, "t")
    assert [member["address"].rpartition(":")[0] for member in before.values()] == ["[::1]"] * 3
    os.kill(before["n-2"]["pid"], signal.SIGKILL)
    poll(
        lambda: members(sandbox, "t").get("n-2", before["n-2"])["pid"] != before["n-2"]["pid"],
        "the replacement",
    )
    wait_for_steps(run)


def test_request_causes_a_checkpoint(sandbox: Sandbox) -> None:
    assert not events(sandbox, "t", "checkpoint.committed")
    sandbox.call("checkpoints", "save", "--job", "t")
    poll(lambda: events(sandbox, "t", "checkpoint.committed"), "the checkpoint")


def test_scale_rejects_more_workers_than_slots(sandbox: Sandbox) -> None:
    assert "slots" in sandbox.call("scale", "99", "--job", "t", code=2).shown


def test_drain_lists_the_valid_targets_when_the_target_is_unknown(sandbox: Sandbox) -> None:
    assert "n-0" in sandbox.call("drain", "n-7", "--job", "t", code=2).shown


def test_flip_bit_lists_the_valid_workers_and_targets(sandbox: Sandbox) -> None:
    flip_bit = ("debug", "chaos", "flip-bit", "--job", "t")
    assert "n-0" in sandbox.call(*flip_bit, "--worker=n-7", code=2).shown
    assert "weights" in sandbox.call(*flip_bit, "--worker=n-0", "--target=weight", code=2).shown


def test_scale_replaces_a_drained_worker(sandbox: Sandbox) -> None:
    sandbox.call("drain", "n-1", "--job", "t")
    poll(lambda: members(sandbox, "t").keys() == {"n-0", "n-2"}, "the drain")
    sandbox.call("scale", "3", "--job", "t")
    poll(lambda: len(members(sandbox, "t")) == 3, "the new worker")


def test_draining_the_last_node_stops_the_job_with_a_checkpoint(
    sandbox: Sandbox, run: Command
) -> None:
    follow = sandbox.start("events", "--follow", "--json", "--area", "world,shards", "--job", "t")
    follow.until("world.changed")
    assert "the training ends" in sandbox.call("drain", "n", "--job", "t").shown
    assert run.wait(TIMEOUT) == 143, run.shown
    assert latest_checkpoint_step(sandbox, "t") == committed_steps(sandbox, "t") > 0

    rows = [json.loads(line) for line in list(follow.out)]
    assert {row["event"]["kind"].partition(".")[0] for row in rows} == {"world", "shards"}
    numbers = [row["seq"] for row in rows if row["event"]["kind"] != "shards.committed"]
    assert numbers == sorted(numbers)
