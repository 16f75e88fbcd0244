"""Tests that the workers compare their schedulers and averages, but not their own values."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from reknit.events import WorkerDiverged
from support.worker_group import WorkerGroup, alone

SCRIPT = "support.scripts.other_objects:train"

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["average", "scheduler"])
def test_object_that_only_the_main_process_updates_stops_all_workers(
    name: str, endpoint: Endpoint, tmp_path: Path
) -> None:
    """The majority has the outdated object, so it must not overwrite that of the main process."""
    workers = "w0", "w1", "w2"
    with WorkerGroup(endpoint, tmp_path, SCRIPT, mistake=name) as group:
        group.verifies = True
        group.start(*workers)
        group.world(*workers)
        expected = f"UsageError: {name} of the State differs"
        group.until(lambda: all(expected in group.failure(worker) for worker in workers))
        assert not group.of(WorkerDiverged)


@pytest.mark.parametrize(("rate", "diverged"), [(0.1, set()), (0.5, {"w2"})])
def test_joining_worker_ends_with_the_average_of_the_oldest_workers(
    rate: float, diverged: set[str], endpoint: Endpoint, tmp_path: Path
) -> None:
    """Another rate stands for state that the script has not declared. Timers are no difference."""
    expected = alone(SCRIPT, tmp_path)
    with WorkerGroup(endpoint, tmp_path, SCRIPT) as group:
        group.verifies = True
        group.start("w0", "w1", hold={"w1": (3, 0)})
        group.world("w0", "w1")
        group.held("w1")
        group.join("w2", "w0", "w1", rate=rate)
        assert group.finish("w0", "w1", "w2") == dict.fromkeys(("w0", "w1", "w2"), expected)
        assert {event.worker for event in group.of(WorkerDiverged)} == diverged
