"""A job whose nodes share only a secret and a checkpoint directory.

Its script computes with integers, so the result depends on the order of the steps, but not on the
number of workers. Each step takes a second until the test calls `FailoverJob.complete`.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, TypeVar

from harness.hosts import LOCAL_ADDRESS, Hosts
from harness.job import Job
from harness.processes import send_signal
from harness.sandbox import PRELOAD_VARIABLE, RING_MODULES, WITHOUT_OPTIMIZER, Command, Sandbox

T = TypeVar("T")

STEPS, SLOTS, MODULUS = 400, 4, 10007
SCRIPT = f"""
import os, sys, time
import torch, reknit
import torch.distributed as dist

mode, steps = sys.argv[1], int(sys.argv[2])
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
data = torch.arange({SLOTS * STEPS}, dtype=torch.float32)
state = reknit.State(model=model)

def update(step, total):
    model.weight.data = (3 * model.weight.data + total) % {MODULUS}
    with open("steps", "a") as file:
        print(os.environ["NODE"], step, file=file)
    if not os.path.exists("hurry"):
        time.sleep(1)

if mode == "ring":
    with reknit.join(state) as ring:
        for step in ring.steps(torch.utils.data.DataLoader(data), slots={SLOTS}, steps=steps):
            for x in step:
                step.backward(model(x).sum())
            update(step.index, {SLOTS} * model.weight.grad)
            model.zero_grad()
else:
    dist.init_process_group("gloo")
    for step in state.loop(range(steps)):
        total = data.view(-1, {SLOTS})[step, dist.get_rank() :: dist.get_world_size()].sum()
        dist.all_reduce(total)
        update(step, total)
    dist.destroy_process_group()
print("weight", int(model.weight))
"""
TAKEOVER = "taking over the control plane"

_OBJECT_SERVER = f"""
import json, signal, boto3, os
from support.servers.object_server import BUCKET, ObjectServer

server = ObjectServer({LOCAL_ADDRESS!r})
os.environ.update(server.env)
boto3.client("s3").create_bucket(Bucket=BUCKET)
print(f"s3://{{BUCKET}}/runs", json.dumps(server.env), flush=True)
signal.pause()
"""


def expected_weight(steps: int) -> int:
    """Compute the script's result without torch and reknit."""
    weight = 0
    for step in range(steps):
        weight = (3 * weight + sum(range(SLOTS * step, SLOTS * (step + 1)))) % MODULUS
    return weight


class Step(NamedTuple):
    node: str
    number: int


class FailoverJob(Job):
    """Each node has its own state directory, and a host on `network` or a loopback address.

    Attributes:
        flags: Further flags for all nodes.
    """

    def __init__(
        self, sandbox: Sandbox, mode: str, network: Hosts | None = None, *, steps: int = STEPS
    ) -> None:
        super().__init__(sandbox, "job")
        self.mode = mode
        self.network = network
        self.step_count = steps
        self.flags = ["--nnodes=1:4", *(["--ring"] if mode == "ring" else [])]
        self.checkpoint_dir = str(sandbox.directory / "checkpoints")
        self.shares_home = False
        self.script = "train.py"
        self.variables = {"REKNIT_SECRET": "5f1c9be07a3d48c2b6e09d7f41a8c3e5"}
        if mode == "ring":
            self.variables[PRELOAD_VARIABLE] = ",".join(["torch", *RING_MODULES])
        else:
            self.variables |= WITHOUT_OPTIMIZER
        self.variables["GLOO_SOCKET_IFNAME"] = "eth0" if network else "lo"
        sandbox.script("train.py", SCRIPT)

    def use_object_store(self) -> None:
        """Keep the checkpoints on an S3 server at the switch."""
        assert self.network
        self.network.switch("ip", "link", "set", "dev", "lo", "up")
        self.network.switch("ip", "addr", "add", f"{LOCAL_ADDRESS}/24", "dev", "br0")
        command = [*self.network.wrap, sys.executable, "-c", _OBJECT_SERVER]
        server = self.sandbox.spawn(command, cwd=Path(__file__).parents[2])
        server.until("s3://")
        self.checkpoint_dir, variables = server.out[0].split(maxsplit=1)
        self.variables |= json.loads(variables)

    def home(self, node: str) -> Path:
        return self.sandbox.home if self.shares_home else Path(f"{self.sandbox.home}-{node}")

    def start(self, node: str, *flags: str) -> Command:
        """Start a node, or start it again with its previous disk and address."""
        if not self.network:
            flags = (f"--local-addr=127.0.0.{2 + ord(node) - ord('a')}", *flags)
        elif node not in self.host_of:
            self.host_of[node] = self.network.add(node)
            self.network.at(self.host_of[node], "ip", "route", "add", "default", "dev", "eth0")
        return self.launch(
            f"--checkpoint-dir={self.checkpoint_dir}",
            *self.flags,
            *flags,
            self.script,
            self.mode,
            str(self.step_count),
            node=node,
            variables={"NODE": node},
        )

    def start_with_host(self, host: str, *others: str) -> None:
        """Start nodes of which the first one runs the control plane, and wait until all train."""
        self.start(host).until(f"job {self.name}")
        for node in others:
            self.start(node)
        self.wait_until_training(host, *others)

    def command(self, node: str, *args: str) -> Command:
        """Run a `reknit` command on this job from a node."""
        command = self.start_command(node, *args, "--job", self.name)
        assert command.wait() == 0, command.shown
        return command

    def signal(self, node: str, number: int) -> None:
        """Send a signal to all processes of a node."""
        send_signal(number, *self.pids(node))

    def cut_power(self, node: str) -> None:
        """End a node without a packet that would tell its peers."""
        assert self.network
        self.network.unplug(self.host_of[node])
        self.kill_node(node)

    def steps(self) -> list[Step]:
        """Return the steps that the workers have completed, in that order."""
        file = self.sandbox.directory / "steps"
        lines = re.findall(r"(\w+) (\d+)\n", file.read_text() if file.exists() else "")
        return [Step(node, int(number)) for node, number in lines]

    def takeovers(self) -> list[str]:
        """Return the name of a node for each time that its latest launcher has taken over."""
        return [
            node
            for node, launcher in self.launchers.items()
            for _ in range(launcher.shown.count(TAKEOVER))
        ]

    def wait_for_takeover(self, *candidates: str) -> str:
        """Wait until one of the nodes has taken over and all of them train, and return its name."""
        (host,) = self.wait_on(
            candidates, lambda: set(self.takeovers()) & set(candidates), "a takeover"
        )
        self.wait_until_training(*candidates)
        return host

    def wait_until_training(self, *nodes: str, steps: int = 2) -> None:
        """Wait until all of the nodes have completed further steps."""
        known = len(self.steps())

        def have_trained() -> bool:
            names = [step.node for step in self.steps()[known:]]
            return all(names.count(node) >= steps for node in nodes)

        self.wait_on(nodes, have_trained, f"steps of {nodes}")

    def wait_on(self, nodes: Sequence[str], condition: Callable[[], T], what: str) -> T:
        """Like `wait_for`, but fail as soon as one of the nodes has exited."""

        def holds() -> T:
            assert all(self.launchers[node].is_running for node in nodes), self.describe()
            return condition()

        return self.wait_for(holds, what)

    def complete(self, *nodes: str) -> None:
        """Let the training finish, and check the result of each node."""
        self.sandbox.open("hurry")
        expected = str(expected_weight(self.step_count))
        for node in nodes:
            launcher = self.launchers[node]
            assert self.wait_for_exit(launcher) == 0, self.describe()
            assert re.findall(r"weight (\d+)", launcher.shown) == [expected], self.describe()
            assert "eof_received" not in launcher.shown  # asyncio's warning about a TLS stream.

    def assert_no_step_was_repeated(self, *, ignoring: str = "") -> None:
        numbers: dict[str, list[int]] = {}
        latest = 0
        for node, number in self.steps():
            if node != ignoring:
                assert number >= latest - 1, self.describe()  # A worker may log its step late.
                latest = max(latest, number)
                numbers.setdefault(node, []).append(number)
        assert all(each == sorted(set(each)) for each in numbers.values()), self.describe()
