"""A ring mode job completes only when its final checkpoint is durable."""

from __future__ import annotations

import os
import signal
import time

from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT, until
from reknit.checkpoint.listing import list_manifests
from reknit.checkpoint.naming import is_final_checkpoint
from reknit.checkpoint.run_record import RunRecords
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
    record = RunRecords(storage.backing, JOB).latest()
    assert record is not None
    assert not record.completed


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
    assert any(is_final_checkpoint(item.path.name) for item in list_manifests(storage.backing, JOB))
