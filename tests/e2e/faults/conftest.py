from __future__ import annotations

from collections.abc import Iterator

import pytest

from harness.sandbox import Sandbox
from support.faulty_file_system import FaultyFileSystem, mount_or_skip
from support.runs.multi_host_job import MultiHostJob


@pytest.fixture
def job(shared_job: MultiHostJob) -> MultiHostJob:
    """The job that the tests of a module share, once all its workers are training."""
    shared_job.wait_until_training()
    return shared_job


@pytest.fixture
def storage(sandbox: Sandbox) -> Iterator[FaultyFileSystem]:
    with mount_or_skip(sandbox.directory / "saved") as mounted:
        yield mounted
