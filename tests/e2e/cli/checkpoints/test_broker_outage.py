"""Checkpoints in ring mode do not depend on the broker. test_object_store.py resumes from such a
checkpoint.
"""

from __future__ import annotations

import signal

from harness.checkpoints import (
    Checkpoint,
    hand_over_to_another_broker,
    intact_step,
    readable_checkpoints,
)
from harness.sandbox import Sandbox, kill_control_plane
from harness.waiting import TIMEOUT
from support.runs.probes import TRAINING, poll, steps_done, wait_for_steps


def test_checkpoints_continue_through_broker_outages(sandbox: Sandbox) -> None:
    """Retention catches up after an outage.

    In a second outage, Ctrl-C on one of two nodes saves.
    """
    root = sandbox.directory / "saved"

    def saved() -> list[Checkpoint]:
        return readable_checkpoints(root, "t")

    sandbox.script("train.py", TRAINING)
    sandbox.call("up")
    command = ("run", "--ring", "--job", "t", "--nnodes", "2", "--grace", "10")
    flags = ("--checkpoint-dir", str(root), "--checkpoint-every-seconds", "2", "--keep", "2")
    first, second = (sandbox.start(*command, *flags, "--node", node, "train.py") for node in "ab")
    wait_for_steps(second)
    poll(saved, "the first checkpoint")

    kill_control_plane(sandbox)
    poll(lambda: len(saved()) > 3, "periodic checkpoints without the broker")
    sandbox.call("up")
    poll(lambda: len(saved()) == 2, "retention")
    assert sandbox.json("ledger", "verify", "--job", "t")["ok"]

    kill_control_plane(sandbox)
    assert sandbox.json("status", "--job", "t")["state"] == "unknown"
    assert "the broker is unreachable" in sandbox.call("stop", "--job", "t", code=75).shown
    poll(lambda: len(saved()) > 2, "another checkpoint")
    wait_for_steps(second, 2)
    steps = steps_done(second)
    second.signal(signal.SIGINT)
    assert second.wait(TIMEOUT) == 130, second.shown
    last, previous, *_ = saved()
    assert last.step >= steps, first.shown + second.shown
    assert last.parent == previous.id
    assert intact_step(last) == last.step


def test_workers_without_a_broker_stop_committing_when_another_broker_takes_over(
    sandbox: Sandbox,
) -> None:
    root = sandbox.directory / "saved"
    sandbox.script("train.py", TRAINING)
    sandbox.call("up")
    flags = ("--checkpoint-dir", str(root), "--checkpoint-every-seconds", "2")
    run = sandbox.start("run", "--ring", "--job", "t", *flags, "train.py")
    wait_for_steps(run)
    kill_control_plane(sandbox)
    run.until("written without the broker")

    hand_over_to_another_broker(root, "t")
    run.until(
        "the job continues with another broker or as a later run, "
        "which has taken over its checkpoints"
    )
