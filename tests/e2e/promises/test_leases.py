"""Leased shards survive the loss of a worker."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from harness.sandbox import WITHOUT_TORCH, Sandbox
from support.promises import workload
from support.promises.ring_job import Json

LEASE_SCRIPT = str(Path(workload.__file__).with_name("lease_script.py"))


def of_kind(rows: list[Json], kind: str) -> list[Json]:
    return [row["event"] for row in rows if row["event"]["kind"] == kind]


@pytest.mark.slow
def test_lease_processes_every_item_when_a_worker_is_killed(sandbox: Sandbox) -> None:
    (sandbox.directory / "done").mkdir()
    sandbox.call(
        "run", "--ring", "--nproc-per-node", "2", LEASE_SCRIPT, env=sandbox.env | WITHOUT_TORCH
    )
    victim = int((sandbox.directory / "killed").read_text())
    exit_codes = {
        event["pid"]: event["code"] for event in of_kind(sandbox.json("events"), "worker.exited")
    }
    assert exit_codes[victim] == -signal.SIGKILL
    assert {int(file.stem) for file in (sandbox.directory / "done").iterdir()} == set(range(20))
    (lease,) = sandbox.json("shards", "ls")
    assert (lease["shards"], lease["done"]) == (10, 10)
