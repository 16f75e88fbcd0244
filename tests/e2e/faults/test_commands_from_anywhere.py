"""Commands find a job through its checkpoint directory, and follow its control plane."""

from __future__ import annotations

import json
import signal
import sys

import psutil

from harness.clusters import free_ports
from harness.sandbox import WITHOUT_TORCH, Command, Sandbox
from harness.state_directory import dashboard_token_file
from harness.waiting import until

SECRET = "5f0c1d7be2a94c38a6d1f08b7c3e9a425f0c1d7be2a94c38a6d1f08b7c3e9a42"
WAITS_FOR_GATE = """
import pathlib, sys, time
print("rank is running", flush=True)
while not pathlib.Path(sys.argv[1]).exists():
    time.sleep(0.1)
"""
SUBSCRIBES = """
import asyncio, sys, reknit

async def main():
    async for event in reknit.subscribe(job="sft", checkpoint_dir=sys.argv[1]):
        print(type(event).__name__, flush=True)

asyncio.run(main())
"""


class Machines:
    """Each machine has its own state directory, and all share the checkpoint directory."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.shared = str(sandbox.directory / "shared")
        self.script = sandbox.script("train.py", WAITS_FOR_GATE)

    def variables(self, machine: str, secret: str = SECRET) -> dict[str, str]:
        return {"REKNIT_HOME": str(self.sandbox.directory / machine), "REKNIT_SECRET": secret}

    def launch(self, machine: str, address: str, *flags: str) -> Command:
        launcher = self.sandbox.start(
            *("run", "--job=sft", "--nnodes=1:3", "--nproc-per-node=1", f"--node={machine}"),
            *(f"--checkpoint-dir={self.shared}", f"--local-addr={address}", *flags),
            *(str(self.script), str(self.sandbox.directory / "gate")),
            variables=self.variables(machine) | WITHOUT_TORCH,
            tag=machine,
        )
        launcher.until("rank is running")
        return launcher

    def on_node(self, machine: str, *args: str) -> Command:
        """Start a command that has neither the secret nor the directory."""
        return self.sandbox.start(*args, "--job=sft", variables=self.variables(machine, ""))

    def elsewhere(self, *args: str, secret: str = SECRET) -> Command:
        flags = "--job=sft", f"--checkpoint-dir={self.shared}"
        return self.sandbox.start(*args, *flags, variables=self.variables("laptop", secret))


def state_of(status: Command) -> str:
    assert status.wait() == 0, status.shown
    return json.loads("\n".join(status.out))["state"]


def peers_of_children(command: Command) -> set[str]:
    children = psutil.Process(command.pid).children()
    connections = (each for child in children for each in child.net_connections())
    return {each.raddr.ip for each in connections if each.status == psutil.CONN_ESTABLISHED}


def assert_fails(command: Command, code: int, text: str) -> None:
    assert command.wait() == code, command.shown
    assert text in command.shown


def test_commands_follow_a_takeover(sandbox: Sandbox) -> None:
    machines = Machines(sandbox)
    first = machines.launch("a", "127.0.0.2")
    second = machines.launch("b", "127.0.0.3")
    subscriber = sandbox.spawn(
        [sys.executable, "-c", SUBSCRIBES, machines.shared], variables=machines.variables("laptop")
    )
    followers = [machines.elsewhere("events", "-f"), machines.on_node("b", "events", "-f")]
    subscriber.until("JobSubmitted")
    for follower in followers:
        follower.until("job.submitted")
    # As on another machine, the token of the first node's dashboard is out of reach.
    token = dashboard_token_file(sandbox.directory / "a", "sft")
    until(token.exists, "the first node's dashboard")
    token.unlink()
    dashboard = machines.on_node("b", "dashboard")
    dashboard.until("http://")

    sandbox.kill("a")
    first.wait()
    # The first machine has an event log, in which the job looks interrupted.
    on_lost_node = machines.on_node("a", "status", "--nodes", "--json")
    assert on_lost_node.wait() == 0, on_lost_node.shown
    second.until("taking over the control plane")
    machines.on_node("a", "alerts", "--follow").until("node-lost")
    until(lambda: state_of(machines.on_node("a", "status", "--json")) == "running", "the takeover")
    until(lambda: "127.0.0.3" in peers_of_children(dashboard), "the dashboard's reconnection")
    dashboard.signal(signal.SIGTERM)
    assert dashboard.wait() == 0, dashboard.shown

    sandbox.open("gate")
    assert second.wait() == 0, second.shown
    for follower in followers:
        assert follower.wait() == 0, follower.shown
        assert "job.finished" in follower.shown
    assert subscriber.wait() == 0, subscriber.shown
    assert "JobFinished" in subscriber.out
    assert state_of(machines.on_node("b", "status", "--json")) == "completed"
    assert_fails(machines.on_node("a", "stop"), 75, "has ended")
    assert_fails(machines.elsewhere("stop"), 75, "has ended")


def test_job_with_an_endpoint_is_found_with_its_secret(sandbox: Sandbox) -> None:
    machines = Machines(sandbox)
    assert_fails(machines.elsewhere("status"), 2, "--checkpoint-dir")
    [port] = free_ports(1)
    launcher = machines.launch(
        "a", "127.0.0.1", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}"
    )
    assert_fails(machines.elsewhere("stop", secret=""), 2, "lacks its secret")
    assert_fails(machines.elsewhere("stop", secret=SECRET[::-1]), 77, "rejected the secret")
    until(lambda: machines.elsewhere("status", secret="").wait() == 0, "the stored history")
    for secret, problem in (("", "has no secret"), (SECRET[::-1], "with another secret")):
        status = machines.elsewhere("status", "--json", secret=secret)
        assert state_of(status) in ("starting", "running")
        assert problem in status.shown

    file = sandbox.script("secret", SECRET)
    stop = machines.elsewhere("stop", f"--secret-file={file}", secret="")
    assert stop.wait() == 0, stop.shown
    launcher.wait()
    assert state_of(machines.on_node("a", "status", "--json")) == "stopped"
