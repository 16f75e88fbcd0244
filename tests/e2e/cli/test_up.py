"""Jobs on the control plane of ``reknit up``.

The tests share it, and the last one shuts it down.
"""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest

from harness.checkpoints import add_empty_checkpoint
from harness.control_plane import external_broker, is_configured
from harness.processes import AGENT_PROCESS, AGENT_VARIABLE, service_process
from harness.sandbox import WITHOUT_TORCH, Sandbox
from harness.state_directory import (
    broker_login,
    default_checkpoint_dir,
    endpoint_file,
    has_any_job_started,
    has_own_broker,
    has_recorded_control_plane,
    job_names,
    share_control_plane,
)
from harness.waiting import TIMEOUT, until
from support.runs.probes import GATED, events, poll, wait_for_scripts


@pytest.fixture(scope="module")
def up(module_sandbox: Sandbox) -> Sandbox:
    """A sandbox with a control plane, on which the job ``one`` has completed."""
    module_sandbox.env |= WITHOUT_TORCH
    module_sandbox.script("empty.py", "")
    module_sandbox.script("gated.py", GATED)
    module_sandbox.call("up")
    module_sandbox.call("run", "--job", "one", "empty.py")
    return module_sandbox


def test_runs_and_a_second_up_use_the_running_control_plane(up: Sandbox) -> None:
    up.call("up")
    assert len(up.pids("nats-server")) == 1
    assert len(up.pids(service_process("membership"))) == 1
    assert not has_own_broker(up.home, "one")


def test_unnamed_jobs_are_independent(up: Sandbox) -> None:
    runs = [
        up.start("run", "--node", node, "--nnodes", "1:2", "--last-call", "1", "empty.py")
        for node in "ab"
    ]
    assert [run.wait(TIMEOUT) for run in runs] == [0, 0], "\n\n".join(run.shown for run in runs)
    jobs = [name for name in job_names(up.home) if name.startswith("empty-")]
    assert sorted([event["node"] for event in events(up, job, "node.joined")] for job in jobs) == [
        ["a"],
        ["b"],
    ]


def test_checkpoints_are_located_through_the_broker_from_another_machine(up: Sandbox) -> None:
    add_empty_checkpoint(default_checkpoint_dir(up.home, "one"), "one", run="r", step=7)
    elsewhere = up.env | {"REKNIT_HOME": f"{up.home}/elsewhere"}
    broker = ("--nats", str(endpoint_file(up.home)))
    listed = up.call("checkpoints", "ls", "--job", "one", *broker, "--json", env=elsewhere)
    assert [row["step"] for row in json.loads("\n".join(listed.out))] == [7]


def test_wrong_password_is_rejected_and_not_printed(up: Sandbox) -> None:
    url, password = broker_login(up.home)
    run = up.call("run", "--nats", url.replace(password, "hunter2"), "empty.py", code=77)
    assert url.rpartition("@")[2] in run.shown
    assert "hunter2" not in run.shown


def test_agent_is_not_restarted_when_the_broker_rejects_its_credentials(
    up: Sandbox, tmp_path: Path
) -> None:
    url, password = broker_login(up.home)
    (tmp_path / "sitecustomize.py").write_text(
        f"""
import os
if file := os.getenv({AGENT_VARIABLE!r}):
    os.read(int(os.environ["{AGENT_VARIABLE}_GATE"]), 1)
    os.environ[{AGENT_VARIABLE!r}] = open(file[1:]).read().replace({password!r}, "wrong")
    print(os.getppid(), file=open({str(tmp_path / "parents")!r}, "a"), flush=True)
"""
    )
    path = os.pathsep.join(filter(None, [str(tmp_path), up.env.get("PYTHONPATH")]))
    run = up.call(
        "run",
        "--nats",
        url,
        "--job",
        "rejected",
        "empty.py",
        code=77,
        env=up.env | {"PYTHONPATH": path},
    )
    assert (tmp_path / "parents").read_text().split().count(str(run.pid)) == 1
    assert "--nats" in run.shown


def test_running_job_rejects_a_wrong_secret_and_replaces_a_frozen_service(up: Sandbox) -> None:
    command = (
        "run",
        "--nats",
        broker_login(up.home)[0],
        "--job",
        "j",
        "--nnodes",
        "1:2",
        "--last-call",
        "1",
    )
    run = up.start(*command, "--secret-file", str(up.script("right", "one secret\n")), "gated.py")
    wait_for_scripts(run)
    wrong = str(up.script("wrong", "another secret\n"))
    assert (
        "--secret-file"
        in up.call(*command, "--node", "b", "--secret-file", wrong, "gated.py", code=77).shown
    )

    # The job's directory is hidden, as if its nodes ran on other machines.
    elsewhere = up.directory / "control-plane-only"
    elsewhere.mkdir()
    share_control_plane(up.home, elsewhere)
    assert (
        "still used by j"
        in up.call("down", code=2, env=up.env | {"REKNIT_HOME": str(elsewhere)}).shown
    )

    frozen = up.pids(service_process("shards"))
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)
    poll(lambda: set(up.pids(service_process("shards"))) - set(frozen), "another shards service")
    up.open("gate")
    assert run.wait(TIMEOUT) == 0, run.shown


def test_node_gives_up_when_the_broker_dies_before_its_agent_joins(sandbox: Sandbox) -> None:
    # The agent must not connect before the broker is dead, so it waits for the gate when it starts.
    sandbox.script(
        "sitecustomize.py",
        f"import os, time\nwhile {AGENT_VARIABLE!r} in os.environ and not "
        f"os.path.exists({str(sandbox.directory / 'gate')!r}):\n    time.sleep(0.05)\n",
    )
    path = os.pathsep.join(filter(None, [str(sandbox.directory), sandbox.env.get("PYTHONPATH")]))
    sandbox.env |= WITHOUT_TORCH | {"PYTHONPATH": path}
    with external_broker(sandbox.directory / "store") as url:
        membership = sandbox.start("service", "membership", "--nats", url)
        run = sandbox.start("run", "--job", "t", "--nats", url, str(sandbox.script("empty.py", "")))
        until(lambda: any(map(is_configured, sandbox.pids(AGENT_PROCESS))), "the agent", TIMEOUT)
    sandbox.open("gate")
    assert run.wait(TIMEOUT) == 75, run.shown
    membership.signal(signal.SIGKILL)
    membership.wait()
    sandbox.assert_no_processes()


def test_node_waits_for_the_services_of_an_external_broker_and_starts_none(
    sandbox: Sandbox,
) -> None:
    sandbox.env |= WITHOUT_TORCH
    with external_broker(sandbox.directory / "store") as url:
        sandbox.env["REKNIT_NATS"] = url
        run = sandbox.start("run", "--no-python", "true")
        impatient = sandbox.call(
            "run", "--rdzv-conf=join_timeout=0.1", "--no-python", "true", code=75
        )
        assert "reknit service" in impatient.shown
        run.until("no membership service")
        sandbox.start("service", "membership")
        assert run.wait(TIMEOUT) == 0, run.shown
        assert not has_any_job_started(sandbox.home, "monitor")


def test_down_stops_everything_and_keeps_the_event_log(up: Sandbox) -> None:
    up.call("down")
    up.assert_no_processes()
    assert not has_recorded_control_plane(up.home)
    up.call("down")
    assert up.json("status", "--job", "one")["state"] == "completed"
    up.assert_no_processes()
