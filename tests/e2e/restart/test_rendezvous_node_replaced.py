"""The node that hosts the rendezvous is lost together with its disk, and another node appears at
its address.
"""

from __future__ import annotations

import dataclasses
import json
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil
import pytest

from harness.checkpoints import readable_checkpoints
from harness.hosts import Host, Hosts, NoHosts
from harness.job import Job
from harness.processes import AGENT_PROCESS, send_signal
from harness.sandbox import PRELOAD_VARIABLE, WITH_TORCH, Command, Sandbox
from harness.waiting import until
from support.launcher_comparison import forking_torchrun

STEPS, LOST_AT, SNAPSHOT_EVERY = 60, 30, 5
SCRIPT = f"""
import hashlib, os, sys, time
import torch, reknit

out = sys.argv[1]
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
data = torch.utils.data.TensorDataset(torch.randn(2 * {STEPS}, 4))
every = None if sys.argv[2] == "ring" else {SNAPSHOT_EVERY}
state = reknit.State(model=model, optimizer=optimizer, snapshot_every=every)

def completed(step):
    with open(f"{{out}}/steps", "a") as file:
        print(step, file=file)
    while step == {LOST_AT} and not os.path.exists(f"{{out}}/gate"):
        time.sleep(0.02)
    time.sleep(0.1)

if sys.argv[2] == "ring":
    with reknit.join(state) as ring:
        for step in ring.steps(torch.utils.data.DataLoader(data), slots=2, steps={STEPS}):
            for (x,) in step:
                step.backward(model(x).square().mean())
            optimizer.step()
            completed(step.index)
else:
    torch.distributed.init_process_group("gloo")
    replica = torch.nn.parallel.DistributedDataParallel(model)
    for step in state.loop(range({STEPS})):
        optimizer.zero_grad()
        replica(data[2 * step + torch.distributed.get_rank()][0]).square().mean().backward()
        optimizer.step()
        completed(step)
    torch.distributed.destroy_process_group()
print("weights " + hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest())
"""
IDLE_SCRIPT = "import signal; print('rank started'); signal.pause()"
# Each node gets a separate empty directory at the same path.
PRIVATE = ("unshare", "-m", "sh", "-c", 'mount -t tmpfs none "$PWD/checkpoints" && exec "$@"', "sh")


@pytest.fixture
def network() -> Iterator[Hosts]:
    try:
        with Hosts() as created:
            yield created
    except NoHosts as error:
        pytest.skip(str(error))


@pytest.fixture
def hosts(network: Hosts) -> list[Host]:
    return [network.add("a"), network.add("b")]


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The weights of DDP under torchrun, without `State`'s loop.

    With two slots, ring mode computes the same.
    """
    directory = tmp_path_factory.mktemp("reference")
    (directory / "train.py").write_text(
        SCRIPT.replace("time.sleep(0.1)", "pass").replace("state.loop", "iter")
    )
    (directory / "gate").touch()
    command = [*forking_torchrun(2), "train.py", ".", "restart"]
    return subprocess.check_output(command, cwd=directory, text=True)[:72]


class RendezvousJob(Job):
    """A job on two hosts whose command differs from a torchrun command only in its first word."""

    def __init__(
        self, sandbox: Sandbox, hosts: list[Host], mode: str, form: str, *, shared: bool = True
    ) -> None:
        super().__init__(sandbox, "job")
        self._hosts = hosts
        self._mode = mode
        self._form = form
        self._mount = () if shared else PRIVATE
        self.variables = {
            "REKNIT_SECRET": "correct horse battery staple",
            "REKNIT_CHECKPOINT_DIR": str(sandbox.directory / "checkpoints"),
            "GLOO_SOCKET_IFNAME": "eth0",
        }
        if mode == "restart":
            self.variables |= WITH_TORCH
        if not shared:
            self.variables["REKNIT_CHECKPOINTS"] = "false"
        sandbox.script("train.py", SCRIPT)
        (sandbox.directory / "checkpoints").mkdir()

    def home(self, node: str) -> Path:
        return Path(f"{self.sandbox.home}-{node}")

    def start(
        self, rank: int, node: str, script: str = "train.py", *, extra: Sequence[str] = ()
    ) -> Command:
        first = self._hosts[0].address
        if self._form == "static":
            flags = [f"--master-addr={first}", f"--node-rank={rank}"]
        else:
            flags = ["--rdzv-backend=c10d", f"--rdzv-endpoint={first}", "--rdzv-id=job"]
        if self._mode == "ring":
            flags.append("--ring")
        command = "run", "--nnodes=2", *flags, *extra, script, ".", self._mode
        wrap = (*self._hosts[rank].wrap, *self._mount)
        self.launchers[node] = self.start_command(node, *command, wrap=wrap)
        return self.launchers[node]

    def steps(self) -> list[int]:
        file = self.sandbox.directory / "steps"
        return list(map(int, file.read_text().split())) if file.exists() else []

    def wait_at_gate(self, *nodes: Command) -> None:
        until(
            lambda: (
                self.steps().count(LOST_AT) == 2 or any(n.process.poll() is not None for n in nodes)
            ),
            "the gate",
        )
        assert self.steps().count(LOST_AT) == 2, "\n\n".join(node.shown for node in nodes)

    def signal(self, node: str, number: int) -> None:
        send_signal(number, *self.pids(node))

    def destroy(self, node: str) -> None:
        self.kill_node(node)
        self.wait_for(lambda: not self.pids(node), "the end of the node")
        shutil.rmtree(self.home(node))

    def assert_completes_with(self, weights: str, *nodes: Command) -> None:
        for node in nodes:
            assert self.wait_for_exit(node) == 0, self.describe()
            assert [line[-len(weights) :] for line in node.out if "weights" in line] == [weights]


@pytest.mark.parametrize(("mode", "form"), [("restart", "static"), ("ring", "c10d")])
def test_replacement_joins_the_run_of_the_survivor(
    sandbox: Sandbox, hosts: list[Host], reference: str, mode: str, form: str
) -> None:
    """Without a shared directory, the survivor cannot take over the control plane."""
    job = RendezvousJob(sandbox, hosts, mode, form, shared=False)
    first, survivor = job.start(0, "first"), job.start(1, "survivor")
    job.wait_at_gate(first, survivor)
    job.destroy("first")
    sandbox.open("gate")
    # With a stale DNS entry, the survivor finds the new broker only after the replacement has
    # submitted a run.
    if form == "static":
        job.signal("survivor", signal.SIGSTOP)
    replacement = job.start(0, "replacement")
    if form == "static":
        replacement.until("waiting for")
        job.signal("survivor", signal.SIGCONT)

    nodes = replacement, survivor
    job.assert_completes_with(reference, *nodes)
    steps = job.steps()
    assert min(steps[2 * (LOST_AT + 1) :]) > LOST_AT - 2 * SNAPSHOT_EVERY
    assert all("goodput: unknown" in node.shown for node in nodes), job.describe()
    assert not re.search(r"\b(ERROR|WARNING)\b|\[(error|warning)", survivor.shown), survivor.shown
    env = sandbox.env | {"REKNIT_HOME": f"{sandbox.home}-replacement"}
    status = sandbox.start("status", "--json", env=env, wrap=hosts[0].wrap)
    assert status.wait() == 0, status.shown
    found = json.loads("\n".join(status.out))
    assert (found["outcome"], found["has_lost_events"]) == ("completed", True)


@pytest.mark.parametrize("shared", [False, True], ids=["private", "shared"])
def test_replacement_with_another_script_does_not_join_the_run(
    sandbox: Sandbox, hosts: list[Host], shared: bool
) -> None:
    job = RendezvousJob(sandbox, hosts, "restart", "static", shared=shared)
    del job.variables[PRELOAD_VARIABLE]
    job.variables["PET_MAX_RESTARTS"] = "3"
    sandbox.script("train.py", IDLE_SCRIPT)
    for node in job.start(0, "first"), job.start(1, "survivor"):
        node.until("rank started")
    job.destroy("first")
    sandbox.script("other.py", IDLE_SCRIPT)
    if shared:
        job.launchers["survivor"].until("taking over")
        replacement = job.start(0, "replacement", "other.py")
    else:
        job.signal("survivor", signal.SIGSTOP)
        replacement = job.start(0, "replacement", "other.py")
        replacement.until("waiting for")
        job.signal("survivor", signal.SIGCONT)
    assert replacement.wait() == 2
    assert "with a different script" in replacement.shown


def test_partitioned_node_commits_no_checkpoint_after_it_was_replaced(
    sandbox: Sandbox, network: Hosts, hosts: list[Host]
) -> None:
    job = RendezvousJob(sandbox, hosts, "restart", "c10d")
    # Each node waits at the step in its own file, so the test decides which side reaches a
    # checkpoint.
    gate = f'step == {LOST_AT} and not os.path.exists(f"{{out}}/gate")'
    sandbox.script(
        "train.py",
        SCRIPT.replace(gate, 'step >= int(os.readlink(os.environ["REKNIT_HOME"] + ".limit"))'),
    )

    def hold(step: int, *disks: str) -> None:
        for disk in disks:
            (link := sandbox.directory / "limit").symlink_to(str(step))
            link.replace(f"{sandbox.home}-{disk}.limit")

    def committed_steps() -> list[int]:
        root = sandbox.directory / "checkpoints"
        listed = [
            one for path in root.glob("job*") for one in readable_checkpoints(root, path.name)
        ]
        return [one.step for one in listed]

    hold(LOST_AT, "first", "survivor")
    # No checkpoint may be in progress at the partition, because both sides would repeat it after
    # their first step.
    elastic = [
        "--nnodes=1:2",
        "--unresponsive-timeout=10",
        f"--checkpoint-every-steps={LOST_AT + 10}",
    ]
    first, survivor = job.start(0, "first", extra=elastic), job.start(1, "survivor", extra=elastic)
    job.wait_at_gate(first, survivor)

    network.unplug(hosts[0])
    spare = network.add("c")
    network.at(spare, "ip", "addr", "flush", "dev", "eth0")
    network.at(spare, "ip", "addr", "add", f"{hosts[0].address}/24", "dev", "eth0")
    network.at(hosts[1], "ip", "neigh", "flush", "all")
    hosts[0] = dataclasses.replace(spare, address=hosts[0].address)
    hold(LOST_AT + 5, "survivor", "replacement")
    nodes = job.start(0, "replacement", extra=elastic), survivor
    until(
        lambda: LOST_AT + 5 in job.steps() or any(n.process.poll() is not None for n in nodes),
        "the new side",
    )

    hold(LOST_AT + 15, "first")
    assert first.wait() == 1, first.shown
    assert "another node has taken over the control plane" in first.shown
    assert max(committed_steps(), default=0) < LOST_AT + 10
    hold(STEPS, "survivor", "replacement")
    assert [node.wait() for node in nodes] == [0, 0], "\n\n".join(node.shown for node in nodes)
    assert max(committed_steps()) == STEPS


def test_resubmission_waits_for_an_old_node_that_is_still_terminating(
    sandbox: Sandbox, hosts: list[Host], reference: str
) -> None:
    job = RendezvousJob(sandbox, hosts, "restart", "c10d")
    flags = ["--job=job", "--checkpoint-every-steps=10", "--grace=20"]
    first, old = job.start(0, "first", extra=flags), job.start(1, "old", extra=flags)
    job.wait_at_gate(first, old)
    old.process.terminate()
    old.until("SIGTERM")
    job.destroy("first")
    job.signal("old", signal.SIGSTOP)
    sandbox.open("gate")
    nodes = [job.start(0, "new0", extra=flags)]
    nodes[0].until("waiting for the previous run")
    job.signal("old", signal.SIGCONT)  # The old node now finds the new broker.
    nodes.append(job.start(1, "new1", extra=flags))

    job.assert_completes_with(reference, *nodes)
    assert job.steps().count(0) == 2
    assert not any("weights" in line for line in old.out)
    assert not any("checkpoint-failed" in node.shown for node in nodes), job.describe()


def test_job_continues_if_the_only_surviving_agent_was_restarted(
    sandbox: Sandbox, hosts: list[Host], reference: str
) -> None:
    job = RendezvousJob(sandbox, hosts, "restart", "c10d")
    flags = ["--job=job", "--checkpoint-every-steps=10"]
    first, survivor = job.start(0, "first", extra=flags), job.start(1, "survivor", extra=flags)
    job.wait_at_gate(first, survivor)
    job.destroy("first")
    (agent,) = (
        child
        for child in psutil.Process(survivor.pid).children()
        if AGENT_PROCESS in child.cmdline()
    )
    agent.kill()
    survivor.until("restarting it")
    sandbox.open("gate")
    replacement = job.start(0, "replacement", extra=flags)
    job.assert_completes_with(reference, replacement, survivor)
    assert job.steps().count(0) == 2
