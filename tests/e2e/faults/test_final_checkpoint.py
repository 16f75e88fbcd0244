"""A ring mode job completes only when its final checkpoint is durable."""

from __future__ import annotations

import os
import signal
import time

from harness.checkpoints import latest_run, saved_checkpoints
from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT, until
from support.faulty_file_system import FaultyFileSystem
from support.ring_jobs import JOB, finish
from support.runs.disturbed_job import kill_workers, saved_step, start_on
from support.runs.probes import events


def test_final_checkpoint_outlasts_storage_errors_and_the_loss_of_all_workers(
    sandbox: Sandbox, storage: FaultyFileSystem
) -> None:
    node = start_on(sandbox, storage)
    storage.fail()
    sandbox.open("gate")
    node.until(": Input/output error")
    kill_workers(sandbox)
    storage.heal()
    assert finish(node)
    assert saved_step(storage.backing) == 100


def test_job_waits_for_slow_final_checkpoint(sandbox: Sandbox, storage: FaultyFileSystem) -> None:
    """The first attempt fails. The second must outlast --stuck-after and any fixed timeout."""
    size = 48 << 20
    seconds = 80
    node = start_on(sandbox, storage, "--stuck-after=60", PADDING_BYTES=str(size))
    storage.fail()
    opened_at = time.monotonic()
    sandbox.open("gate")
    node.until(": Input/output error")
    storage.limit_writes(size / seconds)
    assert finish(node)
    assert saved_step(storage.backing) == 100, node.shown
    assert time.monotonic() - opened_at >= seconds


def test_job_fails_after_script_ends_when_disk_stays_full(
    sandbox: Sandbox, storage: FaultyFileSystem
) -> None:
    node = start_on(sandbox, storage, OUTAGE_TIMEOUT="2")
    storage.fill()
    sandbox.open("gate")
    assert finish(node, 1)
    assert "the final checkpoint was not saved" in node.shown
    assert not latest_run(storage.backing, JOB).completed


def test_survivor_saves_when_a_writer_of_the_final_checkpoint_dies(
    sandbox: Sandbox, storage: FaultyFileSystem
) -> None:
    node = start_on(sandbox, storage, "--grace=300", PADDING_BYTES=str(20 << 20))
    storage.fail()
    node.signal(signal.SIGTERM)
    until(lambda: events(sandbox, JOB, "worker.leaving"), "the request to leave", TIMEOUT)
    sandbox.open("gate")
    node.until(": Input/output error")
    os.kill(
        min(int(file.name.removeprefix("pid-")) for file in sandbox.directory.glob("pid-*")),
        signal.SIGKILL,
    )
    storage.heal()
    assert node.wait() == 143, node.shown
    assert saved_step(storage.backing) > 0
    assert any(item.is_final for item in saved_checkpoints(storage.backing, JOB))
