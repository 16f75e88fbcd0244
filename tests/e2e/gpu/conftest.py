from __future__ import annotations

import pytest

from harness.sandbox import Sandbox
from support.gpu_jobs import GpuJobs


@pytest.fixture
def gpu_jobs(
    sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config
) -> GpuJobs:
    run_directory = tmp_path_factory.getbasetemp()
    if hasattr(pytestconfig, "workerinput"):  # Each worker of pytest-xdist has a subdirectory.
        run_directory = run_directory.parent
    references = run_directory / "gpu-references"
    references.mkdir(exist_ok=True)
    return GpuJobs(sandbox, references)
