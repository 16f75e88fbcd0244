"""Runs infra/ray on a real Ray cluster in a network namespace.

Ray's autoscaler starts the nodes as processes.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import secrets
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from harness.hosts import Hosts, NoHosts
from harness.sandbox import Command, Sandbox
from harness.step_log import StepLog
from harness.waiting import until
from support.runs.state_steps import (
    STATE_SCRIPT,
    assert_resumed_exactly,
    repeated_steps,
    wait_for_restart,
)
from support.runs.step_notes import SCRIPT, assert_matches_baseline, wait_until_training_together

pytestmark = pytest.mark.scheduler

PROGRAM = Path(__file__).parents[3] / "infra" / "ray" / "reknit_on_ray.py"
RAY = Path(sys.executable).with_name("ray")
MEMORY = 80 << 20
CONFIG = {
    "cluster_name": "test",
    "max_workers": 6,  # Lost nodes still count.
    "provider": {
        "type": "fake_multinode",
        "use_node_id_as_ip": True,
        "disable_node_updaters": True,
        "disable_launch_config_check": True,
    },
    "head_node_type": "ray.head.default",
    "available_node_types": {
        "ray.head.default": {"resources": {"CPU": 0}, "node_config": {}, "max_workers": 0},
        "worker": {
            "resources": {"CPU": 1, "object_store_memory": MEMORY},
            "node_config": {},
            "max_workers": 6,
        },
    },
    "upscaling_speed": 10,
    "idle_timeout_minutes": 5,
    "auth": {},
    "file_mounts": {},
    "cluster_synced_files": [],
    **{
        f"{what}_commands": [] for what in ("initialization", "setup", "head_setup", "worker_setup")
    },
    **{f"{role}_start_ray_commands": [] for role in ("head", "worker")},
}
Start = Callable[..., Command]


@pytest.fixture
def start(sandbox: Sandbox) -> Iterator[Start]:
    """Yield a function that starts a command on the head node, which offers no CPUs."""
    if importlib.util.find_spec("ray") is None:
        pytest.skip("needs: pip install ray")
    try:
        with (
            Hosts() as hosts,
            tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as directory,
        ):
            head = hosts.add("head")
            # Ray derives its address from it.
            hosts.at(head, "ip", "route", "add", "default", "dev", "eth0")
            env = sandbox.env | {
                "RAY_FAKE_CLUSTER": "1",
                "RAY_TMPDIR": directory,
                "AUTOSCALER_UPDATE_INTERVAL_S": "1",
            }
            env["RAY_AUTH_TOKEN"] = secrets.token_hex(32)
            env |= {"RAY_health_check_period_ms": "500", "RAY_DEDUP_LOGS": "0"}
            # torch.distributed looks up host names, but this namespace reaches no name server.
            env |= {"GLOO_SOCKET_IFNAME": "lo", "RES_OPTIONS": "timeout:1 attempts:1"}

            def command(*words: object) -> Command:
                return Command(sandbox, [*head.wrap, *map(str, words)], env, subprocess.PIPE)

            sandbox.script("train.py", SCRIPT)
            (sandbox.directory / "steps").mkdir()
            flags = ["--num-cpus=0", "--disable-usage-stats", f"--object-store-memory={MEMORY}"]
            config = sandbox.script("ray.yaml", json.dumps(CONFIG))
            up = command(
                RAY,
                "start",
                "--head",
                "--include-dashboard=false",
                f"--autoscaling-config={config}",
                *flags,
            )
            try:
                assert up.wait() == 0, up.shown
                yield command
            finally:
                sandbox.clean()
                # Shown if the test fails.
                for log in Path(directory).glob("ray/session_latest/logs/monitor.log"):
                    print(log.read_text()[-3000:])
    except NoHosts as error:
        pytest.skip(str(error))


def train(start: Start, epochs: int, nodes: str) -> Command:
    run = ["--ring", "--last-call=120", "train.py", "steps", 0.15, epochs, -1]
    return start(sys.executable, PROGRAM, "--job=t", f"--nnodes={nodes}", "--", *run)


def raylet(notes: StepLog, worker: str) -> psutil.Process:
    pid = next(s.pid for s in notes.read() if s.worker == worker)
    return next(parent for parent in psutil.Process(pid).parents() if parent.name() == "raylet")


def drain_machine(start: Start, machine: psutil.Process) -> None:
    (node,) = (word.partition("=")[2] for word in machine.cmdline() if word.startswith("--node_id"))
    why = [
        "--reason=DRAIN_NODE_REASON_PREEMPTION",
        "--reason-message=test",
        "--deadline-remaining-seconds=120",
    ]
    assert start(RAY, "drain-node", f"--node-id={node}", *why).wait() == 0


def kill_machine(machine: psutil.Process) -> None:
    for process in (machine, *machine.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


def test_autoscaler_replaces_drained_and_lost_nodes(start: Start, sandbox: Sandbox) -> None:
    notes, driver = StepLog(sandbox.directory / "steps"), train(start, 40, nodes="1:2")
    try:
        drained, lost = wait_until_training_together(notes, 2)
        drain_machine(start, raylet(notes, drained))
        assert wait_until_training_together(notes, 1) == {lost}
        wait_until_training_together(notes, 2)
        home = f"REKNIT_HOME={sandbox.home}/ray/t"
        worlds = start(
            "env",
            home,
            sys.executable,
            "-m",
            "reknit",
            "status",
            "--membership",
            "--history",
            "--json",
        )
        assert worlds.wait() == 0, worlds.shown
        assert [w["planned"] for w in json.loads("".join(worlds.out))][-2:] == [True, True]
        kill_machine(raylet(notes, lost))
        wait_until_training_together(notes, 1)
        assert not wait_until_training_together(notes, 2) & {drained, lost}
        (sandbox.directory / "steps" / "go").touch()
        assert driver.wait() == 0
    finally:
        print(driver.shown)
    assert_matches_baseline(notes, sandbox.directory)


def test_job_exits_with_the_driver_and_the_same_command_resumes(
    start: Start, sandbox: Sandbox
) -> None:
    sandbox.call("secure", "init")
    notes = StepLog(sandbox.directory / "steps")
    for number, code in ((signal.SIGTERM, 143), (signal.SIGKILL, -9)):
        before, driver = {s.step for s in notes.read()}, train(start, 100, nodes="1")
        try:
            workers = wait_until_training_together(notes, 1)
            assert min(s.step for s in notes.read() if s.worker in workers) == len(before)
            assert (sandbox.home / "ray/t/secure/keys/ray.json").exists()
            driver.signal(number)
            assert driver.wait() == code
            until(
                lambda: not any(map(sandbox.pids, ("reknit ", "reknit.", "nats-server"))),
                "all processes have exited",
            )
        finally:
            print(driver.shown)


def test_state_resumes_exactly_after_a_stop_a_drain_and_a_lost_node(
    start: Start, sandbox: Sandbox
) -> None:
    command = (sys.executable, PROGRAM, "--job=t", "--nnodes=2", "--", STATE_SCRIPT, "steps")
    notes, drivers = StepLog(sandbox.directory / "steps"), [start(*command)]
    try:
        ranks = wait_until_training_together(notes, 2)
        drivers[0].signal(signal.SIGTERM)
        assert drivers[0].wait() == 143
        drivers.append(start(*command))
        ranks = wait_for_restart(notes, ranks)
        # A resume at the same size repeats one step as a check.
        assert len(repeated_steps(notes, 2)) <= 1
        drain_machine(start, raylet(notes, min(ranks)))
        ranks = wait_for_restart(notes, ranks)
        assert len(repeated_steps(notes, 2)) <= 2, "a planned change lost steps"
        kill_machine(raylet(notes, min(ranks)))
        wait_for_restart(notes, ranks)
        sandbox.open("steps/go")
        assert drivers[1].wait() == 0
    finally:
        print(*(driver.shown for driver in drivers), sep="\n")
    assert_resumed_exactly(notes, 2)
