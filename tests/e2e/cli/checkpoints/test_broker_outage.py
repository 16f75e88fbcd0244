"""Checkpoints in ring mode do not depend on the broker. test_object_store.py resumes from such a
checkpoint.
"""

from __future__ import annotations

import json
import signal

from harness.sandbox import Sandbox, kill_control_plane
from harness.waiting import TIMEOUT
from reknit.checkpoint.chunks import verify
from reknit.checkpoint.listing import list_manifests
from reknit.checkpoint.manifest import Manifest
from reknit.job.run.terms import SUPERSEDED
from support.runs.probes import TRAINING, poll, steps_done, wait_for_steps


def test_checkpoints_continue_through_broker_outages(sandbox: Sandbox) -> None:
    """Retention catches up after an outage.

    In a second outage, Ctrl-C on one of two nodes saves.
    """
    root = sandbox.directory / "saved"

    def saved() -> list[Manifest]:
        return [item.manifest for item in list_manifests(root, "t") if item.manifest is not None]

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
    assert last.parent == previous.checkpoint
    verify(root / "t" / last.directory)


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

    record = root / "t/run-records/00000001.json"
    record.with_stem("00000002").write_text(
        json.dumps(json.loads(record.read_text()) | {"event_log": "another", "term": 2})
    )
    run.until(SUPERSEDED)
