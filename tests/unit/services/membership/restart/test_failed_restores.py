"""A restore that finds damage too late is a planned restart."""

from __future__ import annotations

import signal

import pytest

from reknit.events import RestoreFailed
from support.restart_cluster import Cluster


@pytest.mark.parametrize("is_current", [True, False])
def test_only_the_attempt_whose_restore_has_failed_restarts_for_free(is_current: bool) -> None:
    job = Cluster("ab", max_restarts=0, stop_on_repeat=False)
    generation = job.attempts[-1].generation - (not is_current)
    job.desk.publish(RestoreFailed("r", generation, "the state is damaged"))

    job.fail(1, -signal.SIGKILL, None)
    job.wait(2)

    assert (job.end is None, len(job.attempts)) == (is_current, 1 + is_current)
    assert job.world.restarts == 0
