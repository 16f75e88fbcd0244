"""A node leaves gracefully when its platform announces a preemption."""

from __future__ import annotations

import contextlib
import os
import signal

from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT
from support.runs.probes import (
    SLOW_TRAINING,
    TRAINING,
    events,
    latest_checkpoint_step,
    members,
    poll,
    steps_done,
    wait_for_steps,
)
from support.servers.metadata_service import MetadataService


def test_notice_drains_the_node_and_the_last_node_saves(sandbox: Sandbox) -> None:
    sandbox.script("train.py", SLOW_TRAINING)
    command = ("run", "--ring", "--job", "j", "--nnodes", "1:2", "--last-call", "60")
    sandbox.call("up")
    with MetadataService().serving() as service:
        url = f"{service.url}/latest/meta-data/spot/instance-action"
        staying = sandbox.start(
            *command, "--node", "a", "--preempt-file", str(sandbox.directory / "notice"), "train.py"
        )
        leaving = sandbox.start(*command, "--node", "b", "--preempt-url", url, "train.py")
        wait_for_steps(leaving)
        pid = poll(lambda: members(sandbox, "j").get("a-0"), "a-0 to be a member")["pid"]

        service.instance_action = '{"action": "terminate", "time": "2026-12-21T12:03:00Z"}'
        leaving.until("12:03")
        leaving.signal(signal.SIGTERM)  # The announced shutdown must not count as a second signal.
        assert leaving.wait(TIMEOUT) == 143, leaving.shown
    (left,) = events(sandbox, "j", "node.left")
    assert "12:03" in left["reason"]
    wait_for_steps(staying, 2)
    assert [member["pid"] for member in members(sandbox, "j").values()] == [pid]
    assert not events(sandbox, "j", "ring.broken"), "no step was interrupted"

    sandbox.script("notice.new", "scheduled maintenance").replace(sandbox.directory / "notice")
    assert staying.wait(TIMEOUT) == 143, staying.shown
    assert "scheduled maintenance" in staying.shown
    assert latest_checkpoint_step(sandbox, "j") == steps_done(staying)


def test_job_saves_when_all_of_its_processes_receive_sigterm(sandbox: Sandbox) -> None:
    """Slurm also signals the services and the broker: https://slurm.schedmd.com/scancel.html."""
    run = sandbox.start(
        "run",
        "--ring",
        "--job",
        "j",
        "--nproc-per-node",
        "2",
        str(sandbox.script("train.py", TRAINING)),
    )
    wait_for_steps(run, 5)
    for pid in sandbox.processes():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    assert run.wait(TIMEOUT) == 143, run.shown
    assert latest_checkpoint_step(sandbox, "j") == steps_done(run), run.shown
    sandbox.assert_no_processes()
