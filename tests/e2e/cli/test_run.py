"""The lifecycle of ``reknit run``, with scripts that do not need torch."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import socket
import stat
import subprocess
import termios

import psutil
import pytest

from harness.processes import service_process
from harness.sandbox import REKNIT, WITHOUT_TORCH, Sandbox
from harness.state_directory import endpoint_file, job_directory, recorded_pids, secret_file
from harness.waiting import TIMEOUT, until
from support.runs.probes import GATED, GATED_RING, events, poll, wait_for_scripts

IGNORES_SIGNALS = f"""
import signal, subprocess
signal.signal(signal.SIGTERM, signal.SIG_IGN)
signal.signal(signal.SIGINT, signal.SIG_IGN)
subprocess.Popen(["sleep", "1000"], start_new_session=True)
{GATED}
"""


@pytest.fixture(autouse=True)
def without_torch(sandbox: Sandbox) -> None:
    sandbox.env |= WITHOUT_TORCH


def test_completed_job_can_be_inspected_and_its_name_reused(sandbox: Sandbox) -> None:
    sandbox.script(
        "hello.py", "import sys\nprint(sys.argv[1:])\nprint('to stderr', file=sys.stderr)\n"
    )
    run = sandbox.call("run", "--job", "hello", "hello.py", "--nodes", "3", "--", "--x", "-v")
    assert run.out == ["['--nodes', '3', '--', '--x', '-v']"]
    assert any("to stderr" in line for line in run.err)
    sandbox.assert_no_processes()

    directory = job_directory(sandbox.home, "hello")
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    for file in (endpoint_file(sandbox.home, "hello"), secret_file(sandbox.home, "hello")):
        assert stat.S_IMODE(file.stat().st_mode) == 0o600
    status = sandbox.json("status")
    assert (status["job"], status["mode"], status["state"]) == ("hello", "restart", "completed")

    assert sandbox.call("run", "--job", "hello", "hello.py", "other").out == ["['other']"]
    assert len({event["run"] for event in events(sandbox, "hello", "job.submitted")}) == 2
    sandbox.assert_no_processes()


def test_ring_job_reports_the_traceback_last_and_does_not_restart_when_script_fails_at_startup(
    sandbox: Sandbox,
) -> None:
    sandbox.script("boom.py", "raise ValueError('boom')\n")
    run = sandbox.call("run", "--ring", "--job", "j", "--node", "n", "boom.py", code=1)
    summary = "\n".join(run.err[-12:])
    for token in ("ValueError: boom", "raise ValueError('boom')", "/logs/n-0"):
        assert token in summary
    assert len(events(sandbox, "j", "worker.started")) == 1
    sandbox.assert_no_processes()


def test_restart_job_fails_after_one_restart_when_script_rejects_its_arguments(
    sandbox: Sandbox,
) -> None:
    """The script's exit code 2 must not be mistaken for a usage error of the launcher."""
    source = (
        "import argparse\np = argparse.ArgumentParser()\np.add_argument('--rate', "
        "required=True)\np.parse_args()"
    )
    run = sandbox.call(
        "run", "--max-restarts=1", "--job", "j", str(sandbox.script("s.py", source)), code=1
    )
    assert "--rate" in "\n".join(run.err[-12:])
    assert len(events(sandbox, "j", "worker.failed")) == 2
    sandbox.assert_no_processes()


def test_second_ctrl_c_kills_everything_and_stop_finishes_the_interrupted_job(
    sandbox: Sandbox,
) -> None:
    run = sandbox.start(
        "run", "--job", "j", "--grace", "1000", str(sandbox.script("s.py", IGNORES_SIGNALS))
    )
    wait_for_scripts(run)
    run.signal(signal.SIGINT)
    run.until("SIGINT")
    run.force_stop()
    assert run.wait() == 130, run.shown
    assert "Traceback" not in run.shown
    sandbox.assert_no_processes()
    assert sandbox.json("status")["state"] == "interrupted"

    sandbox.call("stop", "--job", "j")
    assert sandbox.json("status")["state"] == "stopped"
    assert [job["ended"] for job in sandbox.json("status", "--all")] == ["stopped"]
    sandbox.call("stop", "--job", "j", code=2)


def test_status_lists_the_worker_of_a_killed_launcher_as_lost(sandbox: Sandbox) -> None:
    def worker_states() -> list[str]:
        return [worker["state"] for worker in sandbox.json("status")["workers"]]

    run = sandbox.start("run", "--job", "j", str(sandbox.script("s.py", GATED)))
    wait_for_scripts(run)
    poll(lambda: worker_states() == ["active"], "an active worker")
    run.signal(signal.SIGKILL)
    sandbox.assert_no_processes()
    assert worker_states() == ["lost"]


def test_sigterm_during_startup_leaves_no_process(sandbox: Sandbox) -> None:
    run = sandbox.start("run", "--job", "j", str(sandbox.script("s.py", GATED)))
    until(lambda: sandbox.pids("nats-server"), "the broker", TIMEOUT)
    run.signal(signal.SIGTERM)
    assert run.wait() == 143, run.shown
    sandbox.assert_no_processes()


def test_second_launcher_joins_the_control_plane_of_the_first(sandbox: Sandbox) -> None:
    sandbox.script("s.py", GATED_RING)
    command = ("run", "--ring", "--job", "j", "--nnodes", "1:2")
    first = sandbox.start(*command, "--node", "a", "s.py")
    wait_for_scripts(first)
    assert "--node" in sandbox.call(*command, "--node", "a", "s.py", code=2).shown
    assert "slots" in sandbox.call(*command, "--slots", "4", "--node", "b", "s.py", code=2).shown
    second = sandbox.start(*command, "--node", "b", "s.py")
    wait_for_scripts(second)
    assert len(sandbox.pids("nats-server")) == 1
    assert "--nnodes" in sandbox.call(*command, "--node", "c", "s.py", code=2).shown

    assert len(sandbox.pids(service_process())) == 4
    sandbox.open("gate")
    assert [first.wait(TIMEOUT), second.wait(TIMEOUT)] == [0, 0], first.shown + second.shown
    sandbox.assert_no_processes()


def test_second_launcher_gives_up_when_the_launcher_with_the_broker_does_not_return(
    sandbox: Sandbox,
) -> None:
    sandbox.script("s.py", GATED)
    command = ("run", "--job=j", "--nnodes=1:2", "--last-call=0")
    first = sandbox.start(*command, "--node=a", "s.py")
    wait_for_scripts(first)
    second = sandbox.start(*command, "--node=b", "--rdzv-conf=join_timeout=2", "s.py")
    wait_for_scripts(second)
    first.signal(signal.SIGKILL)
    assert second.wait(TIMEOUT) == 69, second.shown


def test_launcher_restarts_broker_services_and_agent(sandbox: Sandbox) -> None:
    run = sandbox.start("run", "--max-restarts=3", "--job", "j", str(sandbox.script("s.py", GATED)))
    wait_for_scripts(run)
    for name in (service_process("shards"), "nats-server", service_process("membership")):
        killed = sandbox.pids(name)[0]
        os.kill(killed, signal.SIGKILL)
        poll(
            lambda name=name, killed=killed: (
                (set(sandbox.pids(name)) - {killed}) & recorded_pids(sandbox.home, "j")
            ),
            f"the record of a new {name}",
        )
    os.kill(events(sandbox, "j", "node.joined")[-1]["pid"], signal.SIGKILL)
    wait_for_scripts(run, 2)
    sandbox.open("gate")
    assert run.wait() == 0, run.shown
    sandbox.assert_no_processes()


def test_job_is_listed_as_interrupted_when_its_membership_service_keeps_crashing(
    sandbox: Sandbox,
) -> None:
    run = sandbox.start("run", "--job", "j", str(sandbox.script("s.py", GATED)))
    wait_for_scripts(run)

    def kill_service_until_launcher_exits() -> bool:
        for pid in sandbox.pids(service_process("membership")):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return run.process.poll() is not None

    until(kill_service_until_launcher_exits, "the launcher to give up", TIMEOUT)
    assert run.wait() == 1, run.shown
    assert "membership keeps failing" in run.shown
    assert [job["ended"] for job in sandbox.json("status", "--all")] == ["interrupted"]
    sandbox.assert_no_processes()


def test_local_job_listens_only_on_loopback_and_reports_a_dashboard_port_in_use_once(
    sandbox: Sandbox,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as occupied:
        port = occupied.getsockname()[1]
        sandbox.env["REKNIT_MONITOR_PORT"] = str(port)
        run = sandbox.start("run", str(sandbox.script("s.py", GATED)))
        wait_for_scripts(run)
        run.until(f"127.0.0.1:{port}")
        addresses = {
            connection.laddr.ip
            for pid in sandbox.processes()
            for connection in psutil.Process(pid).net_connections("inet")
            if connection.status == psutil.CONN_LISTEN
        }
        assert addresses == {"127.0.0.1"}
        run.signal(signal.SIGINT)
        assert run.wait() == 130, run.shown
    assert sum(f"127.0.0.1:{port}" in line for line in run.err) == 1
    sandbox.assert_no_processes()


def test_ring_job_continues_when_its_terminal_closes(sandbox: Sandbox) -> None:
    controller, terminal = os.openpty()
    script = sandbox.script("s.py", f"open('running', 'w').close()\n{GATED_RING}")
    process = subprocess.Popen(
        [*REKNIT, "run", "--ring", "--job", "j", str(script)],
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        cwd=sandbox.directory,
        env=sandbox.env,
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),  # noqa: PLW1509
    )
    os.close(terminal)
    try:
        until((sandbox.directory / "running").exists, "the script to start", TIMEOUT)
        os.close(controller)  # The kernel sends SIGHUP, and all later writes fail.
        sandbox.open("gate")
        assert process.wait(TIMEOUT) == 0
    finally:
        process.kill()
        process.wait()
    sandbox.assert_no_processes()
    assert sandbox.json("status")["state"] == "completed"


def test_simultaneous_launchers_form_one_job(sandbox: Sandbox) -> None:
    """The launchers must also agree on which one starts the broker, and on their node names."""
    sandbox.script("s.py", GATED)
    runs = [sandbox.start("run", "--job", "j", "--nnodes", "2", "s.py") for _ in range(2)]
    for run in runs:
        wait_for_scripts(run)
    sandbox.open("gate")
    assert [run.wait(TIMEOUT) for run in runs] == [0, 0], "\n\n".join(run.shown for run in runs)
    assert len(events(sandbox, "j", "job.submitted")) == 1
    assert len({event["node"] for event in events(sandbox, "j", "node.joined")}) == 2
    sandbox.assert_no_processes()
