"""Which run a command resumes, and from which step. For object stores, see test_object_store.py."""

from __future__ import annotations

import re

from harness.checkpoints import Run, add_damaged_run, add_empty_checkpoint, latest_run
from harness.control_plane import is_told_to_resume
from harness.events import job_events
from harness.processes import kill
from harness.sandbox import WITHOUT_TORCH, Command, Sandbox
from harness.waiting import TIMEOUT
from support.runs.probes import (
    GATED,
    SLOW_TRAINING,
    committed_steps,
    events,
    latest_checkpoint_step,
    members,
    poll,
    wait_for_scripts,
    wait_for_steps,
)


def start(sandbox: Sandbox, *arguments: str, home: str = "") -> Command:
    """Start a launcher without torch. A different ``home`` stands for a different machine."""
    sandbox.script("gated.py", GATED)
    env = sandbox.env | WITHOUT_TORCH | {"REKNIT_HOME": f"{sandbox.home}{home}"}
    return sandbox.start("run", "--checkpoint-dir", "saved", *arguments, env=env)


def rejected(sandbox: Sandbox, *arguments: str, home: str = "") -> str:
    run = start(sandbox, *arguments, home=home)
    assert run.wait() == 2, run.shown
    return run.shown


def record(sandbox: Sandbox) -> Run:
    return latest_run(sandbox.directory / "saved", "t")


def interrupt(sandbox: Sandbox, *arguments: str, home: str = "", step: int = 0) -> Run:
    """Start a run, kill all of its processes, and return its record.

    With ``step``, give the run a checkpoint.
    """
    wait_for_scripts(start(sandbox, *arguments, home=home))
    sandbox.clean()
    if step:
        add_empty_checkpoint(sandbox.directory / "saved", "t", run=record(sandbox).id, step=step)
    return record(sandbox)


def test_same_command_resumes_the_latest_run_of_any_machine(sandbox: Sandbox) -> None:
    first = interrupt(sandbox, "--job", "t", "gated.py", "a", step=5)
    for home in ("", "-b"):
        assert "--resume latest" in rejected(sandbox, "--job", "t", "gated.py", "b", home=home)
    second = interrupt(sandbox, "--job", "t", "gated.py", "a", home="-b", step=9)
    assert second.resumed_from == first.id
    third = interrupt(sandbox, "--job", "t", "gated.py", "a")
    assert (third.resumed_from, third.first_run) == (second.id, first.id)


def test_resume_flag_selects_the_run(sandbox: Sandbox) -> None:
    assert "--resume" in rejected(sandbox, "--job", "t", "--resume", "latest", "gated.py")
    long = interrupt(sandbox, "--job", "t", "gated.py", step=9)
    # Without --job, the same command does not resume.
    short = interrupt(sandbox, "--rdzv-id", "t", "gated.py", step=5)
    assert short.resumed_from == ""
    assert (
        interrupt(sandbox, "--job", "t", "--resume", long.id, "gated.py", "b").resumed_from
        == long.id
    )


def test_joining_node_ignores_its_own_resume_flag(sandbox: Sandbox) -> None:
    """Otherwise its workers could restore a checkpoint of an earlier run."""
    interrupt(sandbox, "--job", "t", "gated.py", step=5)
    for node, resume in (("a", "never"), ("b", "latest")):
        size = ("--nnodes", "1:2", "--last-call", "1")
        wait_for_scripts(
            start(sandbox, "--job", "t", *size, "--node", node, "--resume", resume, "gated.py")
        )
    assert record(sandbox).resumed_from == ""
    for joined in events(sandbox, "t", "node.joined")[-2:]:
        assert not is_told_to_resume(joined["pid"])


def test_damaged_record_is_an_error_unless_resume_never_is_given(sandbox: Sandbox) -> None:
    add_damaged_run(sandbox.directory / "saved", "t")
    sandbox.open("gate")
    failed = start(sandbox, "--job", "t", "gated.py")
    assert failed.wait() != 0
    assert "--resume never" in failed.shown
    assert start(sandbox, "--job", "t", "--resume", "never", "gated.py").wait() == 0
    assert record(sandbox).completed


def test_same_run_restarts_at_step_0_when_launcher_was_killed_without_a_checkpoint(
    sandbox: Sandbox,
) -> None:
    """Afterward, the spare replaces a worker. A spare must not delay the final checkpoint."""
    sandbox.script("train.py", SLOW_TRAINING)
    flags = ("--ring", "--job=t", "--node=n", "--nproc-per-node=2", "--spares=1")
    command = ("run", *flags, "train.py")
    first = sandbox.start(*command)
    wait_for_steps(first)
    poll(lambda: events(sandbox, "t", "shards.committed"), "steps in the event log")
    killed = members(sandbox, "t")
    first.process.kill()
    first.wait()
    sandbox.assert_no_processes()

    second = sandbox.start(*command)
    wait_for_steps(second)
    assert len(events(sandbox, "t", "job.submitted")) == 1
    (restored,) = poll(lambda: events(sandbox, "t", "checkpoint.restored"), "the restart")
    assert (restored["checkpoint"], restored["step"], restored["memory"]) == ("", 0, False)
    # The evidence varies. On a loaded machine, TCP probes find the old workers before the new agent
    # replaces them.
    worlds = events(sandbox, "t", "world.changed")
    assert {worker for world in worlds for worker in world["removed"]} == killed.keys()
    poll(lambda: len(members(sandbox, "t")) == 3, "the spare")
    poll(lambda: sandbox.json("status", "--job", "t")["state"] == "running", "a healthy job")

    by_role = {member["role"]: member for member in members(sandbox, "t").values()}
    victim = by_role["active"]
    log = job_events(sandbox, "t", follow=True)
    kill(victim["pid"])

    def roles() -> dict[str, str]:
        latest = log.of("world.changed")[-1]
        return {member["worker"]: member["role"] for member in latest["members"]}

    log.wait_for("worker.exited", pid=victim["pid"])
    poll(lambda: roles().get(victim["worker"]) == "spare", "the replacement to be the spare")
    assert roles()[by_role["spare"]["worker"]] == "active"
    wait_for_steps(second, 2)

    sandbox.call("stop", "--job", "t")
    assert second.wait(TIMEOUT) == 143, second.shown
    assert latest_checkpoint_step(sandbox, "t") == committed_steps(sandbox, "t")
    assert sandbox.json("ledger", "verify", "--job", "t")["ok"]


SCHEDULED = """
import sys
import torch
from torch.utils.data import TensorDataset
import reknit

epochs, micro_batch = int(sys.argv[1]), int(sys.argv[2])
torch.manual_seed(0)
data = TensorDataset(torch.randn(240, 4), torch.randn(240, 1))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
cosine = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=60 // micro_batch * epochs)
state = reknit.State(model=model, optimizer=optimizer, cosine=cosine)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=micro_batch, slots=4, epochs=epochs, seed=0):
        for x, y in step:
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
        cosine.step()
        if ring.is_main_process:
            print("AT", step.index, cosine.T_max, flush=True)
"""


def test_run_resumes_with_more_epochs_and_a_different_batch_size(sandbox: Sandbox) -> None:
    """See ourownstory/neural_prophet#828."""
    sandbox.script("train.py", SCHEDULED)
    run = ("run", "--ring", "--job", "t")
    sandbox.call(*run, "train.py", "2", "10")
    run = (*run, "--resume", "latest", "--nproc-per-node", "2")
    refused = sandbox.call(*run, "train.py", "4", "5", code=1)
    assert "step 12 of the checkpoint is step 24 of this run, but cosine" in refused.shown
    refused = sandbox.call(*run, "train.py", "4", "10", code=1)
    assert "cosine.T_max = 12, but the script now starts it with 24" in refused.shown
    resumed = sandbox.call(*run, "--on-resume-mismatch=alert", "train.py", "4", "5")
    # Two epochs are 24 steps of the new size. The scheduler keeps its saved length, and a warning
    # names it.
    assert re.findall(r"AT (\d+) (\d+)", resumed.shown) == [
        (str(step), "12") for step in range(24, 48)
    ]
    assert "cosine" in resumed.shown
    assert sandbox.json("ledger", "verify", "--job", "t")["ok"]
