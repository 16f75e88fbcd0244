"""The interface between `State` and the Trainers, in a real job."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from harness.checkpoints import intact_step, saved_checkpoints
from harness.sandbox import REKNIT, WITH_TORCH, Sandbox
from support.faulty_file_system import FaultyFileSystem, mount_or_skip
from support.launcher_comparison import start

pytestmark = pytest.mark.slow

JOB = "outage"


@pytest.fixture
def storage(sandbox: Sandbox) -> Iterator[FaultyFileSystem]:
    with mount_or_skip(sandbox.directory / "checkpoints") as mounted:
        yield mounted


def test_trainer_saves_its_result_when_it_restarts_after_training(
    sandbox: Sandbox, storage: FaultyFileSystem
) -> None:
    launcher = [*storage.wrap, *REKNIT, "run", f"--job={JOB}", f"--checkpoint-dir={storage.path}"]
    job = start(sandbox, launcher, "state_storage_trainer", "", **WITH_TORCH)
    job.until("training has started")
    storage.fill()
    sandbox.open("go")
    job.until("waiting for the final checkpoint")
    storage.heal()
    assert job.wait() == 0, job.shown
    assert [intact_step(one) for one in saved_checkpoints(storage.backing, JOB)] == [4]
