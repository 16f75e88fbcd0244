"""Tests that two versions of reknit never train together, and that a job survives an upgrade."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

import reknit
from harness.clusters import free_ports
from harness.control_plane import endpoint_file_of_up
from harness.job import Job
from harness.other_versions import copy_with_version, extract_0_6_0
from harness.sandbox import Command, Sandbox

LATER = "reknit 99.0.0"
CURRENT = f"reknit {reknit.__version__}"

SETUP = """
import os, time, torch, reknit
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
state = reknit.State(model=model)

def report(step):
    print(f"at step {step}.", flush=True)
    if step > 2 and not os.path.exists("end"):
        time.sleep(1)
"""
SCRIPTS = {
    "restart": """
torch.distributed.init_process_group("gloo")
for step in state.loop(range(400)):
    report(step)
""",
    "ring": """
data = torch.utils.data.TensorDataset(torch.ones(800, 1))
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=1, slots=2, epochs=1, seed=0):
        for (inputs,) in step:
            step.backward(model(inputs).sum())
        report(step.index)
""",
}
Variables = dict[str, str]


def running(code: Path) -> Variables:
    return {"PYTHONPATH": os.pathsep.join([str(code), os.getenv("PYTHONPATH", "")])}


@pytest.fixture(scope="module")
def later(tmp_path_factory: pytest.TempPathFactory) -> Variables:
    return running(copy_with_version(tmp_path_factory.mktemp("later"), "99.0.0"))


@pytest.fixture(scope="module")
def earlier(tmp_path_factory: pytest.TempPathFactory) -> Variables:
    code = extract_0_6_0(tmp_path_factory.mktemp("earlier"))
    if code is None:
        pytest.skip("the git history of 0.6.0 is missing")
    return running(code)


def launch(job: Job, mode: str, node: str, variables: Variables | None, *flags: str) -> Command:
    script = job.sandbox.directory / f"{mode}.py"
    if not script.exists():
        script.write_text(SETUP + SCRIPTS[mode])
    flags += ("--ring",) if mode == "ring" else ()
    return job.launch("--nnodes=1:2", *flags, script, node=node, variables=variables)


def rendezvous() -> tuple[str, ...]:
    (port,) = free_ports(1)
    return "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}"


def assert_refused(command: Command, *parts: str) -> None:
    assert command.wait() == 2, command.shown
    for part in parts:
        assert part in command.shown


def assert_completes_undisturbed(job: Job, launcher: Command) -> None:
    job.sandbox.open("end")
    assert launcher.wait() == 0, launcher.shown
    assert [event["node"] for event in job.events("node.joined")] == ["a"]
    assert len(job.events("job.submitted")) == len(job.worlds()) == 1


@pytest.mark.parametrize("mode", SCRIPTS)
@pytest.mark.parametrize("broker", ["rendezvous", "up"])
def test_job_refuses_other_versions_and_continues(
    sandbox: Sandbox, mode: str, broker: str, later: Variables
) -> None:
    job = Job(sandbox, "j")
    flags = rendezvous() if broker == "rendezvous" else ()
    if broker == "up":
        job.up()
    first = launch(job, mode, "a", None, *flags)
    first.until("at step 2.")

    assert_refused(launch(job, mode, "b", later, *flags), CURRENT, LATER)
    if broker == "up":
        nats = f"--nats={endpoint_file_of_up(sandbox.home)}"
        assert_refused(launch(job, mode, "d", later, nats), CURRENT, LATER)
        assert_refused(sandbox.start("service", "membership", variables=later), CURRENT, LATER)
    if mode == "ring":
        server = sandbox.start("service", "reduction", "--job=j", variables=later)
        assert_refused(server, CURRENT, LATER)
    assert_completes_undisturbed(job, first)


def test_new_run_needs_the_version_of_the_services(sandbox: Sandbox, later: Variables) -> None:
    job = Job(sandbox, "j")
    job.up()
    assert_refused(launch(job, "restart", "a", later), "membership service", CURRENT, LATER)
    assert not job.worlds()


def test_up_refuses_to_take_over_a_ring_of_another_version(
    sandbox: Sandbox, later: Variables
) -> None:
    job = Job(sandbox, "j")
    job.up()
    first = launch(job, "ring", "a", None)
    first.until("at step 2.")
    sandbox.call("down", "--force")
    assert_refused(sandbox.start("up", variables=later), CURRENT, LATER)
    job.up()
    assert_completes_undisturbed(job, first)


@pytest.mark.parametrize("mode", SCRIPTS)
@pytest.mark.parametrize("end", ["stopped", "killed"])
def test_run_of_0_6_0_resumes_on_its_event_log_after_an_upgrade(
    sandbox: Sandbox, mode: str, end: str, earlier: Variables
) -> None:
    job, flag = Job(sandbox, "j"), "--checkpoint-every-steps=2"
    job.up(earlier)
    first = launch(job, mode, "a", earlier, flag)
    job.wait_for_event("checkpoint.committed")
    if end == "killed":
        job.kill_node("a")
    else:
        first.signal(signal.SIGTERM)
        first.wait()
    assert_refused(launch(job, mode, "a", None, flag), "(unknown version)", CURRENT)

    sandbox.call("down", "--force")
    job.up()
    sandbox.open("end")
    second = launch(job, mode, "a", None, flag)
    assert second.wait() == 0, second.shown
    assert "resuming from run" in second.shown
    assert "at step 0." not in second.shown
    assert "at step 399." in second.shown
    assert [run["version"] for run in job.events("job.submitted")] == ["", reknit.__version__]
