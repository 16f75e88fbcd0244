"""A ring mode job outlasts outages of its storage and data, saves before it exits, and does not
wait forever.
"""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.sandbox import Command, Sandbox
from harness.waiting import TIMEOUT, until
from reknit.checkpoint.manifest import is_final_checkpoint, list_manifests
from reknit.checkpoint.run_record import RunRecords
from reknit.worker.state.schedule import OUTAGE_TIMEOUT
from support.faulty_file_system import FaultyFileSystem, mount_or_skip
from support.ring_jobs import JOB, finish, run_alone, start_ring
from support.runs.probes import events

SCRIPT = Path(__file__).parents[2] / "support/scripts/disturbed_ring.py"
GATE = "AT THE GATE"


@pytest.fixture
def storage(sandbox: Sandbox) -> Iterator[FaultyFileSystem]:
    with mount_or_skip(sandbox.directory / "saved") as mounted:
        yield mounted


def start_on(sandbox: Sandbox, storage: FaultyFileSystem, *flags: str, **variables: str) -> Command:
    command = [
        "run",
        "--ring",
        f"--job={JOB}",
        "--nproc-per-node=2",
        f"--checkpoint-dir={storage.path}",
        *flags,
    ]
    node = sandbox.start(*command, str(SCRIPT), wrap=storage.wrap, env=sandbox.env | variables)
    until(lambda: node.shown.count(GATE) == 2, "both workers to reach the gate", TIMEOUT)
    return node


def saved_step(directory: Path) -> int:
    return max(
        (item.manifest.step for item in list_manifests(directory, JOB) if item.manifest), default=0
    )


def kill_workers(sandbox: Sandbox) -> None:
    for file in sandbox.directory.glob("pid-*"):
        os.kill(int(file.name.removeprefix("pid-")), signal.SIGKILL)


@pytest.mark.parametrize("killed", [False, True])
def test_final_checkpoint_outlasts_storage_errors(
    sandbox: Sandbox, storage: FaultyFileSystem, killed: bool
) -> None:
    node = start_on(sandbox, storage)
    storage.fail()
    sandbox.open("gate")
    node.until(": Input/output error")
    if killed:
        kill_workers(sandbox)
    storage.heal()
    assert finish(node)
    assert saved_step(storage.backing) == 100


def test_job_waits_for_slow_final_checkpoint(sandbox: Sandbox, storage: FaultyFileSystem) -> None:
    size = 48 << 20
    seconds = 80
    node = start_on(sandbox, storage, "--stuck-after=60", PADDING_BYTES=str(size))
    storage.limit_writes(size / seconds)
    opened_at = time.monotonic()
    sandbox.open("gate")
    assert finish(node)
    assert saved_step(storage.backing) == 100, node.shown
    assert time.monotonic() - opened_at >= seconds


def test_job_fails_after_script_ends_when_disk_stays_full(
    sandbox: Sandbox, storage: FaultyFileSystem
) -> None:
    node = start_on(sandbox, storage)
    storage.fill()
    sandbox.open("gate")
    node.wait(OUTAGE_TIMEOUT + TIMEOUT)
    assert finish(node, 1)
    assert "the final checkpoint was not saved" in node.shown
    record = RunRecords(storage.backing, JOB).latest()
    assert record is not None
    assert not record.completed


@pytest.mark.parametrize("fault", ["hang", "fail"])
def test_workers_resume_from_memory_without_storage(
    sandbox: Sandbox, storage: FaultyFileSystem, fault: str
) -> None:
    node = start_on(sandbox, storage, "--checkpoint-every-steps=40")
    getattr(storage, fault)()
    kill_workers(sandbox)
    until(lambda: node.shown.count(GATE) > 2, "training to resume", TIMEOUT)
    storage.heal()
    sandbox.open("gate")
    assert finish(node) == run_alone(sandbox, SCRIPT)


@pytest.mark.parametrize("reads_at_start", ["", "1"])
def test_job_outlasts_outage_of_data_source(sandbox: Sandbox, reads_at_start: str) -> None:
    node = start_ring(sandbox, 2, SCRIPT, READS_AT_START=reads_at_start)
    node.until(GATE)
    sandbox.open("outage")
    sandbox.open("gate")
    node.until("the next attempt")
    (sandbox.directory / "outage").unlink()
    assert finish(node) == run_alone(sandbox, SCRIPT)


def test_sigterm_saves_snapshot_when_workers_hang(sandbox: Sandbox) -> None:
    flags = ["--grace=10", "--checkpoint-dir=saved", SCRIPT]
    sandbox.open("hang")
    node = start_ring(sandbox, 1, *flags)
    node.until(GATE)
    node.signal(signal.SIGTERM)
    finish(node, 143)
    assert saved_step(sandbox.directory / "saved") > 0, node.shown
    (sandbox.directory / "hang").unlink()
    sandbox.open("gate")
    assert finish(start_ring(sandbox, 1, *flags)) == run_alone(sandbox, SCRIPT)
    assert sandbox.json("ledger", "verify")["ok"]


@pytest.mark.parametrize("lost", [0, 1], ids=["rendezvous-node", "other-node"])
def test_survivor_saves_and_exits_after_join_timeout(sandbox: Sandbox, lost: int) -> None:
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
    victim = nodes.pop(lost)
    victim.signal(signal.SIGKILL)
    victim.wait()
    sandbox.open("gate")
    finish(nodes[0], 69)
    assert saved_step(sandbox.directory / "saved") > 0, nodes[0].shown


@pytest.mark.parametrize("stopped", [False, True])
def test_survivor_saves_when_a_writer_of_the_final_checkpoint_dies(
    sandbox: Sandbox, storage: FaultyFileSystem, stopped: bool
) -> None:
    node = start_on(sandbox, storage, "--grace=300", PADDING_BYTES=str(20 << 20))
    storage.fail()
    if stopped:
        node.signal(signal.SIGTERM)
        until(lambda: events(sandbox, JOB, "worker.leaving"), "the request to leave", TIMEOUT)
    sandbox.open("gate")
    node.until(": Input/output error")
    os.kill(
        min(int(file.name.removeprefix("pid-")) for file in sandbox.directory.glob("pid-*")),
        signal.SIGKILL,
    )
    storage.heal()
    assert node.wait() == (143 if stopped else 0), node.shown
    assert saved_step(storage.backing) > 0
    assert any(is_final_checkpoint(item.path.name) for item in list_manifests(storage.backing, JOB))
