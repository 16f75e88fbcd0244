"""The lifecycle of ``reknit run``, with scripts that do not need torch."""

from __future__ import annotations

import fcntl
import json
import os
import signal
import socket
import stat
import subprocess
import termios

import psutil
import pytest

from support.agents import until
from support.launchers import REKNIT, WITHOUT_TORCH, Place
from support.runs.probes import GATED, GATED_RING, TIMEOUT, events, poll, wait_for_scripts

pytestmark = pytest.mark.timeout(300)

IGNORES_SIGNALS = f"""
import signal, subprocess
signal.signal(signal.SIGTERM, signal.SIG_IGN)
signal.signal(signal.SIGINT, signal.SIG_IGN)
subprocess.Popen(["sleep", "1000"], start_new_session=True)
{GATED}
"""


@pytest.fixture(autouse=True)
def without_torch(place: Place) -> None:
    place.env |= WITHOUT_TORCH


def test_completed_job_can_be_inspected_and_its_name_reused(place: Place) -> None:
    place.script("hello.py", "import sys\nprint(sys.argv[1:])\nprint('to stderr', file=sys.stderr)\n")
    run = place.call("run", "--job", "hello", "hello.py", "--nodes", "3", "--", "--x", "-v")
    assert run.out == ["['--nodes', '3', '--', '--x', '-v']"]
    assert any("to stderr" in line for line in run.err)
    place.nothing_left()

    directory = place.home / "jobs" / "hello"
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    for name in ("endpoint.json", "secret"):
        assert stat.S_IMODE((directory / name).stat().st_mode) == 0o600
    status = place.json("status")
    assert (status["job"], status["mode"], status["state"]) == ("hello", "restart", "completed")

    assert place.call("run", "--job", "hello", "hello.py", "other").out == ["['other']"]
    assert len({event["run"] for event in events(place, "hello", "job.submitted")}) == 2
    place.nothing_left()


def test_ring_job_reports_the_traceback_last_and_does_not_restart_when_script_fails_at_startup(place: Place) -> None:
    place.script("boom.py", "raise ValueError('boom')\n")
    run = place.call("run", "--ring", "--job", "j", "--node", "n", "boom.py", code=1)
    summary = "\n".join(run.err[-12:])
    for token in ("ValueError: boom", "raise ValueError('boom')", "/logs/n-0"):
        assert token in summary
    assert len(events(place, "j", "worker.started")) == 1
    place.nothing_left()


def test_restart_job_does_not_restart_when_script_rejects_its_arguments(place: Place) -> None:
    """The script's exit code 2 must not be mistaken for a usage error of the launcher."""
    source = "import argparse\np = argparse.ArgumentParser()\np.add_argument('--rate', required=True)\np.parse_args()"
    run = place.call("run", "--job", "j", str(place.script("s.py", source)), code=1)
    assert "--rate" in "\n".join(run.err[-12:])
    assert len(events(place, "j", "worker.started")) == 1
    place.nothing_left()


def test_second_ctrl_c_kills_everything_and_stop_finishes_the_interrupted_job(place: Place) -> None:
    run = place.start("run", "--job", "j", "--grace", "1000", str(place.script("s.py", IGNORES_SIGNALS)))
    wait_for_scripts(run)
    run.signal(signal.SIGINT)
    run.until("SIGINT")
    run.signal(signal.SIGINT)
    assert run.wait() == 130, run.shown
    place.nothing_left()
    assert place.json("status")["state"] == "interrupted"

    place.call("stop", "--job", "j")
    assert place.json("status")["state"] == "stopped"
    place.call("stop", "--job", "j", code=2)


def test_sigterm_during_startup_leaves_no_process(place: Place) -> None:
    run = place.start("run", "--job", "j", str(place.script("s.py", GATED)))
    until(lambda: place.pids("nats-server"), "the broker", TIMEOUT)
    run.signal(signal.SIGTERM)
    assert run.wait() == 143, run.shown
    place.nothing_left()


def test_second_launcher_joins_and_takes_over_the_control_plane_when_the_first_leaves(place: Place) -> None:
    place.script("s.py", GATED_RING)
    command = ("run", "--ring", "--job", "j", "--nnodes", "1:2")
    first = place.start(*command, "--node", "a", "s.py")
    wait_for_scripts(first)
    assert "--node" in place.call(*command, "--node", "a", "s.py", code=2).shown
    assert "slots" in place.call(*command, "--slots", "4", "--node", "b", "s.py", code=2).shown
    second = place.start(*command, "--node", "b", "s.py")
    wait_for_scripts(second)
    assert len(place.pids("nats-server")) == 1
    assert "--nnodes" in place.call(*command, "--node", "c", "s.py", code=2).shown

    first.signal(signal.SIGTERM)
    assert first.wait(TIMEOUT) == 143, first.shown
    poll(lambda: place.pids("nats-server") and len(place.pids("reknit.services.")) == 4, "a new control plane")
    place.open("gate")
    assert second.wait() == 0, second.shown
    place.nothing_left()


def recorded_pids(place: Place) -> set[int]:
    nodes = json.loads((place.home / "jobs/j/run.json").read_text())["nodes"].values()
    return {child["pid"] for node in nodes for child in node["children"]}


def test_launcher_restarts_broker_services_and_agent(place: Place) -> None:
    run = place.start("run", "--job", "j", str(place.script("s.py", GATED)))
    wait_for_scripts(run)
    for name in ("reknit.services.shards", "nats-server", "reknit.services.membership"):
        killed = place.pids(name)[0]
        os.kill(killed, signal.SIGKILL)
        poll(
            lambda name=name, killed=killed: (set(place.pids(name)) - {killed}) & recorded_pids(place),
            f"a new {name} in run.json",
        )
    os.kill(events(place, "j", "node.joined")[-1]["pid"], signal.SIGKILL)
    wait_for_scripts(run, 2)
    place.open("gate")
    assert run.wait() == 0, run.shown
    place.nothing_left()


def test_local_job_listens_only_on_loopback_and_reports_a_dashboard_port_in_use_once(place: Place) -> None:
    with socket.create_server(("127.0.0.1", 0)) as occupied:
        port = occupied.getsockname()[1]
        place.env["REKNIT_MONITOR_PORT"] = str(port)
        run = place.start("run", str(place.script("s.py", GATED)))
        wait_for_scripts(run)
        run.until(f"127.0.0.1:{port}")
        addresses = {
            connection.laddr.ip
            for pid in place.processes()
            for connection in psutil.Process(pid).net_connections("inet")
            if connection.status == psutil.CONN_LISTEN
        }
        assert addresses == {"127.0.0.1"}
        run.signal(signal.SIGINT)
        assert run.wait() == 130, run.shown
    assert sum(f"127.0.0.1:{port}" in line for line in run.err) == 1
    place.nothing_left()


def test_ring_job_continues_when_its_terminal_closes(place: Place) -> None:
    controller, terminal = os.openpty()
    script = place.script("s.py", f"open('running', 'w').close()\n{GATED_RING}")
    process = subprocess.Popen(
        [*REKNIT, "run", "--ring", "--job", "j", str(script)],
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
        cwd=place.folder,
        env=place.env,
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),  # noqa: PLW1509
    )
    os.close(terminal)
    try:
        until((place.folder / "running").exists, "the script to start", TIMEOUT)
        os.close(controller)  # The kernel sends SIGHUP, and all later writes fail.
        place.open("gate")
        assert process.wait(TIMEOUT) == 0
    finally:
        process.kill()
        process.wait()
    place.nothing_left()
    assert place.json("status")["state"] == "completed"


def test_simultaneous_launchers_form_one_job(place: Place) -> None:
    """The launchers must also agree on which one starts the broker, and on their node names."""
    place.script("s.py", GATED)
    runs = [place.start("run", "--job", "j", "--nnodes", "2", "s.py") for _ in range(2)]
    for run in runs:
        wait_for_scripts(run)
    place.open("gate")
    assert [run.wait(TIMEOUT) for run in runs] == [0, 0], "\n\n".join(run.shown for run in runs)
    assert len(events(place, "j", "job.submitted")) == 1
    assert len({event["node"] for event in events(place, "j", "node.joined")}) == 2
    place.nothing_left()
