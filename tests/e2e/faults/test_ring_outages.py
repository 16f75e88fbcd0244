"""A ring mode job outlasts outages of its storage and data, and saves before it exits."""

from __future__ import annotations

import signal
import socket

import pytest

from harness.sandbox import Sandbox
from harness.waiting import until
from support.faulty_file_system import FaultyFileSystem
from support.ring_jobs import finish, run_alone, start_ring
from support.runs.disturbed_job import GATE, SCRIPT, kill_workers, saved_step, start_on


@pytest.fixture(scope="module")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    with Sandbox(tmp_path_factory.mktemp("baseline")) as sandbox:
        sandbox.open("gate")
        return run_alone(sandbox, SCRIPT)


@pytest.mark.parametrize(("fault", "reads_at_start"), [("hang", ""), ("fail", "1")])
def test_job_outlasts_outages_of_storage_and_data_source(
    sandbox: Sandbox, storage: FaultyFileSystem, baseline: set[str], fault: str, reads_at_start: str
) -> None:
    """The workers resume from memory without storage, and then retry until they can read data."""
    node = start_on(sandbox, storage, "--checkpoint-every-steps=40", READS_AT_START=reads_at_start)
    getattr(storage, fault)()
    kill_workers(sandbox)
    until(lambda: node.shown.count(GATE) > 2, "training to resume")
    storage.heal()

    pauses = node.shown.count("the next attempt")
    sandbox.open("outage")
    sandbox.open("gate")
    until(lambda: node.shown.count("the next attempt") > pauses, "a pause between attempts")
    (sandbox.directory / "outage").unlink()
    assert finish(node) == baseline


def test_sigterm_saves_snapshot_when_workers_hang(sandbox: Sandbox, baseline: set[str]) -> None:
    flags = ["--grace=10", "--checkpoint-dir=saved", SCRIPT]
    sandbox.open("hang")
    node = start_ring(sandbox, 1, *flags)
    node.until(GATE)
    node.signal(signal.SIGTERM)
    finish(node, 143)
    assert saved_step(sandbox.directory / "saved") > 0, node.shown
    (sandbox.directory / "hang").unlink()
    sandbox.open("gate")
    assert finish(start_ring(sandbox, 1, *flags)) == baseline
    assert sandbox.json("ledger", "verify")["ok"]


def test_survivor_saves_and_exits_after_join_timeout(sandbox: Sandbox) -> None:
    """The lost node hosted the rendezvous, so the survivor also loses the broker."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    flags = [
        "--nnodes=2",
        f"--master-port={port}",
        "--master-addr=127.0.0.1",
        "--rdzv-conf=join_timeout=12",
    ]
    flags += ["--checkpoint-dir=saved", "--grace=15"]
    nodes = [
        start_ring(
            sandbox,
            1,
            *flags,
            f"--node-rank={i}",
            SCRIPT,
            node=f"n{i}",
            REKNIT_HOME=f"{sandbox.home}{i}",
        )
        for i in range(2)
    ]
    for node in nodes:
        node.until(GATE)
    victim, survivor = nodes
    victim.signal(signal.SIGKILL)
    victim.wait()
    sandbox.open("gate")
    finish(survivor, 69)
    assert saved_step(sandbox.directory / "saved") > 0, survivor.shown
