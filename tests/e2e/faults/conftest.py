from __future__ import annotations

import pytest

from support.runs.multi_host_job import MultiHostJob


@pytest.fixture
def job(shared_job: MultiHostJob) -> MultiHostJob:
    """The job that the tests of a module share, once all its workers are training."""
    shared_job.wait_until_training()
    return shared_job
