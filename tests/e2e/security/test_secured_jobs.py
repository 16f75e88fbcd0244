"""Jobs in a secured cluster, as described in docs/how-to/secure-cluster.md."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from selenium.webdriver.common.by import By

from harness.control_plane import is_configured
from harness.events import job_events
from harness.processes import AGENT_PROCESS
from harness.sandbox import WITH_TORCH, WITHOUT_TORCH, Command, Sandbox
from harness.snapshots import refuses_request_without_tls
from harness.state_directory import permission_violations
from harness.step_log import StepLog
from harness.waiting import TIMEOUT, until
from support.launcher_comparison import forking_torchrun
from support.runs.step_notes import SCRIPT, assert_matches_baseline, wait_until_training_together
from support.servers.browser import chromium

MARK_MAIN_PROCESS = (
    '        if ring.is_main_process:\n            (directory / f"main-{ring.id}").touch()\n'
)
STATE_SCRIPT = """
import pathlib, threading
import torch, torch.distributed as dist
import reknit

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
optimizer = torch.optim.Adam(model.parameters())
torch.manual_seed(1 + rank)
state = reknit.State(model=model, optimizer=optimizer, loss_sum=0.0, snapshot_every=4)
for step in state.loop(range(20)):
    optimizer.zero_grad()
    loss = model(torch.randn(8, 256)).square().mean()
    loss.backward()
    optimizer.step()
    state.loss_sum += loss.item()  # Differs between ranks, so only a replica can restore it.
    with open(f"steps-{rank}", "a") as steps:
        print(step, file=steps)
    if (rank, step) == (1, 13) and (pause := pathlib.Path("pause")).exists():
        pause.unlink()
        threading.Event().wait()
pathlib.Path(f"result-{rank}").write_text(repr((state.loss_sum, model.module.weight.tolist())))
dist.destroy_process_group()
"""


def copy_keys(sandbox: Sandbox, *args: str) -> None:
    """Run `reknit secure`, and copy the key files that it prints to the working directory."""
    for file in sandbox.call("secure", *args).out:
        shutil.copy(file, sandbox.directory)


def machine(sandbox: Sandbox, name: str) -> dict[str, str]:
    """Return the environment of a machine that has its own state directory."""
    return sandbox.env | {"REKNIT_HOME": f"{sandbox.home}-{name}"}


def test_job_survives_a_key_rotation_and_a_subsequent_worker_failure(sandbox: Sandbox) -> None:
    notes = StepLog(sandbox.directory)
    sandbox.script("train.py", SCRIPT)
    sandbox.call("secure", "init")
    sandbox.call("up")
    for args in (["lab"], ["rented", "--job=t"], ["reader", "--role=reader", "--job=t"], ["lost"]):
        copy_keys(sandbox, "node", *args)
    command = (
        "--ring",
        "--job=t",
        "--nnodes=1:2",
        "--last-call=120",
        "--no-shared-memory",
        "train.py",
        ".",
        "0.25",
        "100000",
        "-1",
    )
    launchers = [
        sandbox.start(
            "run", f"--nats={key}.json", f"--node={node}", *command, env=machine(sandbox, node)
        )
        for node, key in (("a", "lab"), ("b", "rented"))
    ]
    wait_until_training_together(notes, 2)
    pids = {step.worker: step.pid for step in notes.read()}
    history = sandbox.json("status", "--membership", "--history", "--nats=lost.json")

    copy_keys(sandbox, "rotate", "--revoke", "lost")
    copy_keys(sandbox, "rotate", "--finish")
    sandbox.call("status", "--nats=lost.json", code=77)
    for query in (
        "status --nodes",
        "status --services",
        "events",
        "alerts",
        "shards ls",
        "checkpoints ls",
    ):
        sandbox.call(*query.split(), "--nats=reader.json", env=machine(sandbox, "reader"))
    assert sandbox.json("status", "--membership", "--history", "--nats=lab.json") == history

    os.kill(pids["b-0"], signal.SIGKILL)
    until(
        lambda: any(s.slots and s.pid not in pids.values() for s in notes.read()),
        "a replacement",
        TIMEOUT,
        0.1,
    )
    assert {step.pid for step in notes.read() if step.worker == "a-0"} == {pids["a-0"]}
    assert permission_violations(sandbox.home) == []
    sandbox.call("stop", "--nats=reader.json", code=77)
    sandbox.call("stop", "--job=t", "--nats=lab.json")
    for launcher in launchers:
        launcher.wait(TIMEOUT)
    assert_matches_baseline(notes, sandbox.directory)


def test_ring_replaces_the_main_process_when_it_dies_while_the_broker_is_frozen(
    sandbox: Sandbox,
) -> None:
    """The ring waits for the broker, which must then accept the survivors' reports."""
    notes = StepLog(sandbox.directory)
    sandbox.script("train.py", SCRIPT + MARK_MAIN_PROCESS)
    sandbox.call("secure", "init")
    flags = ("--ring", "--job=t", "--node=n", "--nproc-per-node=3", "--last-call=120")
    run = sandbox.start("run", *flags, "train.py", ".", "0.3", "10", "-1")
    wait_until_training_together(notes, 3)
    (broker,) = sandbox.pids("nats-server")
    os.kill(broker, signal.SIGSTOP)
    os.kill(next(step.pid for step in notes.read() if step.worker == "n-0"), signal.SIGKILL)
    os.kill(broker, signal.SIGCONT)
    until((sandbox.directory / "main-n-1").exists, "a new main process", TIMEOUT, 0.1)
    sandbox.open("go")
    assert run.wait(TIMEOUT) == 0, run.shown
    assert permission_violations(sandbox.home) == []
    events = [row["event"] for row in sandbox.json("events")]
    worlds = [event for event in events if event["kind"] == "world.changed"]
    assert [world["removed"] for world in worlds if world.get("removed")] == [["n-0"]]
    assert {file.name for file in sandbox.directory.glob("main-*")} == {"main-n-0", "main-n-1"}
    assert sandbox.json("ledger", "verify")["steps"] == 80
    assert [checkpoint["step"] for checkpoint in sandbox.json("checkpoints", "ls")] == [80]


def test_restart_mode_needs_trust_network_only_on_several_nodes(sandbox: Sandbox) -> None:
    sandbox.env |= WITHOUT_TORCH
    sandbox.script("s.py", "")
    sandbox.call("secure", "init")
    several_nodes = ("--nnodes=1:2", "--last-call=0", "--no-python", "true")
    for flags in (
        several_nodes,
        ("--no-encrypt-links", *several_nodes),
        ("--ring", "--transport=nccl", "s.py"),
    ):
        assert "--trust-network" in sandbox.call("run", *flags, code=2).shown
    assert (
        "--nats"
        in sandbox.call("run", "--nnodes=2", "--rdzv-endpoint=localhost", "s.py", code=2).shown
    )
    sandbox.call("run", "--no-python", "true")


def assert_requires_tls(sandbox: Sandbox, agent: int) -> None:
    """Check that the agent rejects a snapshot request without TLS on every port, even with the
    job's secret.
    """
    addresses = [
        one.laddr
        for one in psutil.Process(agent).net_connections("tcp")
        if one.status == psutil.CONN_LISTEN
    ]
    [joined] = job_events(sandbox, "t").of("node.joined", node="a")
    # The liveness port closes each connection without reading from it.
    addresses = [
        address for address in addresses if f"{address.ip}:{address.port}" != joined["liveness"]
    ]
    assert addresses
    for address in addresses:
        assert refuses_request_without_tls(sandbox.home, "t", address, sender="b", receiver="a")


@pytest.fixture(scope="module")
def state_job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sandbox]:
    """A completed job with `reknit.State` on two nodes, of which one was lost after step 13 and
    replaced.
    """
    sandbox = Sandbox(tmp_path_factory.mktemp("state"))
    sandbox.env |= WITH_TORCH | {"OMP_NUM_THREADS": "1"}
    sandbox.script("train.py", STATE_SCRIPT)
    pause = sandbox.script("pause", "")

    def start(node: str) -> Command:
        return sandbox.start(
            "run", "--job=t", "--nnodes=2", "--trust-network", f"--node={node}", "train.py"
        )

    try:
        sandbox.call("secure", "init")
        first = start("a")
        (agent, *_) = until(lambda: sandbox.pids(AGENT_PROCESS), "the first agent", TIMEOUT, 0.1)
        until(lambda: is_configured(agent), "the first node to host the run", TIMEOUT, 0.1)
        second = start("b")
        until(lambda: not pause.exists(), "step 13", TIMEOUT, 0.1)
        assert_requires_tls(sandbox, agent)
        second.signal(signal.SIGKILL)
        for launcher in (start("c"), first):
            assert launcher.wait(TIMEOUT) == 0, launcher.shown
        yield sandbox
    finally:
        sandbox.clean()


def test_state_resumes_from_a_snapshot_that_was_replicated_over_tls(
    state_job: Sandbox, tmp_path: Path
) -> None:
    subprocess.run(
        [*forking_torchrun(2), state_job.directory / "train.py"],
        cwd=tmp_path,
        env=state_job.env,
        check=True,
    )
    for rank in range(2):
        identical = (state_job.directory / f"result-{rank}").read_text() == (
            tmp_path / f"result-{rank}"
        ).read_text()
        assert identical, f"rank {rank} differs from torchrun"
    # The job had no checkpoint, so without the replica it would have started again at step 0.
    steps = (state_job.directory / "steps-1").read_text().split()
    assert (steps.count("0"), steps.count("13")) == (1, 2)
    assert permission_violations(state_job.home) == []


def test_dashboard_asks_for_the_token(state_job: Sandbox) -> None:
    dashboard = state_job.start("dashboard")
    dashboard.until("http://")
    token = Path(
        until(lambda: re.search(r"/\S+token", dashboard.shown), "the token file")[0]
    ).read_text()
    with chromium() as browser:
        browser.get(dashboard.out[0])
        until(lambda: browser.find_elements(By.NAME, "token"), "the token field", TIMEOUT, 0.1)
        assert "completed" not in browser.title
        browser.find_element(By.NAME, "token").send_keys(token)
        until(lambda: "completed" in browser.title, "the job's state", TIMEOUT, 0.1)
