"""Checkpoints when their directory fails during a run, and when the last worker leaves."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest

from harness.checkpoints import readable_checkpoints
from harness.events import job_events
from harness.sandbox import Command, Sandbox
from harness.waiting import TIMEOUT
from support.runs.probes import (
    SLOW_TRAINING,
    committed_steps,
    events,
    latest_checkpoint_step,
    members,
    poll,
    wait_for_steps,
)

RUN = ("run", "--ring", "--job", "t")


@pytest.fixture(scope="module")
def run(module_sandbox: Sandbox) -> Command:
    """A job that writes checkpoints to ``mount/saved``. The last test that uses it stops it."""
    module_sandbox.script("train.py", SLOW_TRAINING)
    size = ("--nnodes", "1:2", "--last-call", "1", "--nproc-per-node", "2")
    saving = ("--checkpoint-dir", "mount/saved", "--checkpoint-every-steps", "5")
    run = module_sandbox.start(*RUN, "--node", "n", *size, *saving, "train.py")
    wait_for_steps(run)
    poll(lambda: has_checkpoint(module_sandbox), "the first checkpoint")
    return run


def has_checkpoint(sandbox: Sandbox) -> bool:
    return bool(readable_checkpoints(sandbox.directory / "mount/saved", "t"))


def replace_with_file(directory: Path) -> None:
    """Replace a directory with a regular file.

    The workers can recreate the directory in between, so retry.
    """
    attempt = 0
    while not directory.is_file():
        directory.rename(directory.with_name(f"{directory.name}-{attempt}"))
        directory.touch()
        attempt += 1


@pytest.mark.usefixtures("run")
def test_node_is_rejected_when_it_cannot_write_to_the_checkpoint_directory(
    module_sandbox: Sandbox,
) -> None:
    user = ("--user", "--map-root-user") if os.geteuid() != 0 else ()
    unshare = ("unshare", *user, "--mount", "--propagation", "private")
    mount = f"mount -t tmpfs -o ro tmpfs {module_sandbox.directory}/mount/saved"
    if subprocess.run([*unshare, "sh", "-c", mount], check=False, capture_output=True).returncode:
        pytest.skip("mount namespaces are not available")
    wrap = (*unshare, "sh", "-c", f'{mount} && exec "$@"', "sh")
    rejected = module_sandbox.call(
        *RUN, "--node", "m", "--nnodes", "1:2", "train.py", code=2, wrap=wrap
    )
    assert "Read-only file system" in rejected.shown
    assert "Traceback" not in rejected.shown
    assert members(module_sandbox, "t").keys() == {"n-0", "n-1"}


@pytest.mark.usefixtures("run")
def test_checkpoint_directory_is_recreated_when_its_parent_disappears(
    module_sandbox: Sandbox,
) -> None:
    (module_sandbox.directory / "mount").rename(module_sandbox.directory / "unmounted")
    poll(lambda: has_checkpoint(module_sandbox), "a new checkpoint")


def test_training_continues_and_each_failure_is_reported_once(
    module_sandbox: Sandbox, run: Command
) -> None:
    sandbox = module_sandbox
    replace_with_file(sandbox.directory / "mount/saved")

    def reports() -> int:
        return sum("File exists" in line and "snapshot" not in line for line in run.err)

    poll(lambda: reports() >= 2, "two failed checkpoints")
    log = job_events(sandbox, "t", follow=True)
    log.wait_for("monitor.alert", alert="checkpoint-failed")
    log.stop_following()
    wait_for_steps(run)
    sandbox.call("stop", "--job", "t")
    assert run.wait(TIMEOUT) == 143, run.shown
    # The summary has the error of the worker that reported first. One creates the directory, and
    # the other reads it.
    summary = "\n".join(run.err[-6:])
    assert "File exists" in summary or "Not a directory" in summary, run.shown
    failed = {event["checkpoint"] for event in events(sandbox, "t", "checkpoint.failed")}
    assert reports() <= len(failed) + 1, run.shown
    assert "Traceback" not in run.shown
    sandbox.assert_no_processes()


def test_only_worker_can_be_replaced_and_saves_before_it_leaves(sandbox: Sandbox) -> None:
    run = sandbox.start(*RUN, "--node", "n", str(sandbox.script("train.py", SLOW_TRAINING)))
    wait_for_steps(run)
    assert "reknit stop" in sandbox.call("drain", "n-0", "--job", "t", code=2).shown
    sandbox.call("drain", "n-0", "--replace", "--job", "t")
    poll(lambda: members(sandbox, "t").keys() == {"n-1"}, "the replacement")
    _, *changes = (
        world for world in events(sandbox, "t", "world.changed") if world["status"] == "running"
    )
    assert all(world["planned"] for world in changes)

    def terminate_worker() -> int:
        wait_for_steps(run, 2)
        (worker,) = members(sandbox, "t").values()
        os.kill(worker["pid"], signal.SIGTERM)
        poll(lambda: worker["pid"] not in sandbox.processes(), "the worker to exit")
        poll(
            lambda: latest_checkpoint_step(sandbox, "t") == committed_steps(sandbox, "t"),
            "the final checkpoint",
        )
        return latest_checkpoint_step(sandbox, "t")

    saved = terminate_worker()
    sandbox.call("scale", "1", "--job", "t")
    assert terminate_worker() > saved > 0
    assert [event["step"] for event in events(sandbox, "t", "checkpoint.restored")] == [saved]

    sandbox.call("stop", "--job", "t")  # The job has no workers now.
    assert run.wait(TIMEOUT) == 143, run.shown
    sandbox.call("scale", "1", "--job", "t", code=2)
    sandbox.assert_no_processes()
