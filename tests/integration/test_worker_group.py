"""A test does not keep waiting for workers that have exited."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from support.worker_group import WorkerGroup


@pytest.mark.slow
def test_wait_fails_as_soon_as_all_workers_have_exited(endpoint: Endpoint, tmp_path: Path) -> None:
    group = WorkerGroup(endpoint, tmp_path, "missing_module:train")
    with group, pytest.raises(AssertionError, match="all workers exited"):
        group.start("w0")
