"""Nodes that do not share the checkpoint directory cannot give their state to reknit."""

from __future__ import annotations

import socket
import subprocess

import pytest

from harness.sandbox import WITH_TORCH, Command, Sandbox

# Each node gets a separate empty directory at the same path.
PRIVATE = ("unshare", "-rm", "sh", "-c", 'mount -t tmpfs none "$PWD/saved" && exec "$@"', "sh")
FAULT = "does not share the checkpoint directory"
RESTART = """
import os, time, reknit, torch
torch.distributed.init_process_group("gloo")
for step in reknit.State(step=0).loop(range(3)):
    print("training", flush=True)
    while os.path.exists("hold"):
        time.sleep(0.05)
"""
RING = "import reknit\nreknit.join(reknit.State(step=0))"


class Nodes:
    def __init__(self, sandbox: Sandbox) -> None:
        self._sandbox = sandbox
        with socket.create_server(("127.0.0.1", 0)) as free:
            self._port = free.getsockname()[1]

    def start(self, node: str, *flags: str) -> Command:
        sandbox = self._sandbox
        env = {"REKNIT_HOME": f"{sandbox.home}-{node}", "REKNIT_SECRET": "5f0c7d1e9a3b48c6" * 4}
        rendezvous = (
            "--rdzv-backend=c10d",
            f"--rdzv-endpoint=127.0.0.1:{self._port}",
            f"--rdzv-conf=is_host={node == 'a':d}",
        )
        command = "run", "--job=j", f"--node={node}", "--checkpoint-dir=saved", *rendezvous, *flags
        return sandbox.start(*command, "train.py", env=sandbox.env | WITH_TORCH | env, wrap=PRIVATE)


@pytest.fixture
def nodes(sandbox: Sandbox) -> Nodes:
    (sandbox.directory / "saved").mkdir()
    if subprocess.run([*PRIVATE, "true"], cwd=sandbox.directory, check=False).returncode:
        pytest.skip("no mount namespace here")
    return Nodes(sandbox)


@pytest.mark.parametrize(
    ("script", "flags"), [(RESTART, []), (RING, ["--ring"])], ids=["restart", "ring"]
)
def test_job_fails_before_its_first_step(
    sandbox: Sandbox, nodes: Nodes, script: str, flags: list[str]
) -> None:
    sandbox.script("train.py", script)
    first, second = (nodes.start(node, "--nnodes=2", *flags) for node in "ab")
    assert second.wait() != 0
    assert FAULT in second.shown
    assert "--no-checkpoints" in second.shown
    assert "training" not in "".join(first.out + second.out)


@pytest.mark.parametrize(
    ("script", "flags"),
    [("pass", []), (RESTART, ["--no-checkpoints"])],
    ids=["without-state", "off"],
)
def test_job_that_writes_no_checkpoints_completes(
    sandbox: Sandbox, nodes: Nodes, script: str, flags: list[str]
) -> None:
    sandbox.script("train.py", script)
    for node in [nodes.start(node, "--nnodes=2", *flags) for node in "ab"]:
        assert node.wait() == 0, node.shown
        assert FAULT not in node.shown


def test_late_node_is_refused_without_disturbing_the_job(sandbox: Sandbox, nodes: Nodes) -> None:
    sandbox.script("train.py", RESTART)
    (hold := sandbox.directory / "hold").touch()
    first = nodes.start("a", "--nnodes=1:2")
    first.until("training")
    late = nodes.start("b", "--nnodes=1:2")
    assert late.wait() == 2
    assert FAULT in late.shown
    hold.unlink()
    assert first.wait() == 0
    assert "latest checkpoint at step 3" in first.shown
