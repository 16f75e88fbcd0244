"""The node that hosts the rendezvous is lost together with its disk, and another node appears at
its address.
"""

from __future__ import annotations

import dataclasses
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil
import pytest

from harness.hosts import Host, Hosts, NoHosts
from harness.sandbox import Command, Sandbox
from harness.waiting import until
from reknit.checkpoint.manifest import list_manifests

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
# Each node gets an empty directory of its own at the same path.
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
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    return subprocess.check_output(
        [*torchrun, "train.py", ".", "restart"], cwd=directory, text=True
    )[:72]


class Job:
    """A job on two hosts whose command differs from a torchrun command only in its first word."""

    def __init__(
        self, sandbox: Sandbox, hosts: list[Host], mode: str, form: str, *, shared: bool = True
    ) -> None:
        self.sandbox, self.hosts, self.mode, self.form, self.shared = (
            sandbox,
            hosts,
            mode,
            form,
            shared,
        )
        sandbox.script("train.py", SCRIPT)
        (sandbox.directory / "checkpoints").mkdir()

    def start(
        self, rank: int, disk: str, script: str = "train.py", *, extra: Sequence[str] = ()
    ) -> Command:
        first = self.hosts[0].address
        forms = {
            "static": [f"--master-addr={first}", f"--node-rank={rank}"],
            "c10d": ["--rdzv-backend=c10d", f"--rdzv-endpoint={first}", "--rdzv-id=job"],
        }
        env = self.sandbox.env | {
            "REKNIT_HOME": f"{self.sandbox.home}-{disk}",
            "REKNIT_SECRET": "correct horse battery staple",
            "REKNIT_CHECKPOINT_DIR": str(self.sandbox.directory / "checkpoints"),
            "GLOO_SOCKET_IFNAME": "eth0",
        }
        flags = ["--ring"] if self.mode == "ring" else []
        command = "run", "--nnodes=2", *forms[self.form], *flags, *extra, script, ".", self.mode
        return self.sandbox.start(
            *command, env=env, wrap=(*self.hosts[rank].wrap, *(() if self.shared else PRIVATE))
        )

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

    def processes_on(self, disk: str) -> list[int]:
        mark = os.fsencode(f"REKNIT_HOME={self.sandbox.home}-{disk}\0")
        return [pid for pid in self.sandbox.processes() if mark in _environment(pid)]

    def signal(self, disk: str, number: int) -> None:
        for pid in self.processes_on(disk):
            try:
                os.kill(pid, number)
            except ProcessLookupError:
                continue

    def destroy(self, disk: str) -> None:
        self.signal(disk, signal.SIGSTOP)  # No process may react to the death of another.
        self.signal(disk, signal.SIGKILL)
        until(lambda: not self.processes_on(disk), "the end of the node")
        shutil.rmtree(f"{self.sandbox.home}-{disk}")


def _environment(pid: int) -> bytes:
    try:
        return Path(f"/proc/{pid}/environ").read_bytes()
    except OSError:
        return b""


@pytest.mark.slow
@pytest.mark.parametrize("shared", [True, False], ids=["shared", "private"])
@pytest.mark.parametrize("form", ["static", "c10d"])
@pytest.mark.parametrize("mode", ["restart", "ring"])
def test_replacement_joins_the_run_of_the_survivor(
    sandbox: Sandbox, hosts: list[Host], reference: str, mode: str, form: str, shared: bool
) -> None:
    job = Job(sandbox, hosts, mode, form, shared=shared)
    first, survivor = job.start(0, "first"), job.start(1, "survivor")
    job.wait_at_gate(first, survivor)
    assert ("does not share the checkpoint directory" in first.shown + survivor.shown) != shared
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
    until(lambda: any(node.process.poll() is not None for node in nodes), "the end of the job")
    assert [node.wait() for node in nodes] == [0, 0], "\n\n".join(node.shown for node in nodes)
    assert [[line[-72:] for line in node.out if "weights" in line] for node in nodes] == [
        [reference]
    ] * 2
    steps = job.steps()
    assert min(steps[2 * (LOST_AT + 1) :]) > LOST_AT - 2 * SNAPSHOT_EVERY
    assert all("goodput: unknown" in node.shown for node in nodes), "\n\n".join(
        node.shown for node in nodes
    )
    assert not re.search(r"\b(ERROR|WARNING)\b|\[(error|warning)", survivor.shown), survivor.shown
    env = sandbox.env | {"REKNIT_HOME": f"{sandbox.home}-replacement"}
    status = sandbox.start("status", "--json", env=env, wrap=hosts[0].wrap)
    assert status.wait() == 0, status.shown
    found = json.loads("\n".join(status.out))
    assert (found["outcome"], found["has_lost_events"]) == ("completed", True)


@pytest.mark.slow
def test_replacement_with_another_script_does_not_join_the_run(
    sandbox: Sandbox, hosts: list[Host]
) -> None:
    job = Job(sandbox, hosts, "restart", "static", shared=False)
    first, survivor = job.start(0, "first"), job.start(1, "survivor")
    job.wait_at_gate(first, survivor)
    job.destroy("first")
    job.signal("survivor", signal.SIGSTOP)
    sandbox.script("other.py", SCRIPT)
    replacement = job.start(0, "replacement", "other.py")
    replacement.until("waiting for")
    job.signal("survivor", signal.SIGCONT)
    assert replacement.wait() == 2
    assert "with a different script" in replacement.shown


@pytest.mark.slow
def test_partitioned_node_commits_no_checkpoint_after_it_was_replaced(
    sandbox: Sandbox, network: Hosts, hosts: list[Host]
) -> None:
    job = Job(sandbox, hosts, "restart", "c10d")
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
        listed = [one for path in root.glob("job*") for one in list_manifests(root, path.name)]
        return [one.manifest.step for one in listed if one.manifest]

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
    assert first.wait(120) == 1, first.shown
    assert "continues with another broker" in first.shown
    assert max(committed_steps(), default=0) < LOST_AT + 10
    hold(STEPS, "survivor", "replacement")
    assert [node.wait() for node in nodes] == [0, 0], "\n\n".join(node.shown for node in nodes)
    assert max(committed_steps()) == STEPS


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["restart", "ring"])
def test_resubmission_waits_for_an_old_node_that_is_still_terminating(
    sandbox: Sandbox, hosts: list[Host], reference: str, mode: str
) -> None:
    job = Job(sandbox, hosts, mode, "c10d")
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

    until(lambda: any(node.process.poll() is not None for node in nodes), "the end of the job")
    assert [node.wait() for node in nodes] == [0, 0], "\n\n".join(
        node.shown for node in (*nodes, old)
    )
    assert [[line[-72:] for line in node.out if "weights" in line] for node in nodes] == [
        [reference]
    ] * 2
    assert job.steps().count(0) == 2
    assert not any("weights" in line for line in old.out)
    assert not any("checkpoint-failed" in node.shown for node in nodes), "\n\n".join(
        node.shown for node in nodes
    )


@pytest.mark.slow
def test_job_continues_if_the_only_surviving_agent_was_restarted(
    sandbox: Sandbox, hosts: list[Host], reference: str
) -> None:
    job = Job(sandbox, hosts, "restart", "c10d")
    flags = ["--job=job", "--checkpoint-every-steps=10"]
    first, survivor = job.start(0, "first", extra=flags), job.start(1, "survivor", extra=flags)
    job.wait_at_gate(first, survivor)
    job.destroy("first")
    (agent,) = (
        child
        for child in psutil.Process(survivor.pid).children()
        if "reknit.worker.agent" in child.cmdline()
    )
    agent.kill()
    survivor.until("restarting it")
    sandbox.open("gate")
    replacement = job.start(0, "replacement", extra=flags)
    nodes = replacement, survivor
    assert [node.wait() for node in nodes] == [0, 0], "\n\n".join(node.shown for node in nodes)
    assert [[line[-72:] for line in node.out if "weights" in line] for node in nodes] == [
        [reference]
    ] * 2
    assert job.steps().count(0) == 2
