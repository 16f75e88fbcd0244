"""A job that grows by itself: it is worth a second worker, there is no room for it, and so a node is started."""

from __future__ import annotations

import pytest

from reknit.config.settings import usable_cores
from support.agents import until
from support.launchers import Place
from support.runs.jobs import PATIENCE, Job


@pytest.mark.slow
@pytest.mark.timeout(360)
def test_a_node_is_started_here_when_it_is_worth_it(place: Place) -> None:
    job = Job(place, "j")
    job.up({"REKNIT_PROVIDER": "local"})
    # a worker with as many threads as there are cores fills its node
    job.node("a", "--nnodes", "1:2", "--threads", str(usable_cores()), "--autoscale", "act,efficiency=0.3,max=2")
    job.until_trains({"a-0"})
    until(lambda: set(job.roles()) == {"a-0", "local-1-0"}, "a worker on another node", 2 * PATIENCE)
    (alert,) = [e for e in job.events("monitor.alert") if e["alert"] == "scale" and e["state"] == "raised"]
    assert alert["reason"].startswith("2 workers would be")
    (scaled,) = job.events("job.scaled")
    assert (scaled["workers"], scaled["reason"], scaled["alert"]) == (2, alert["reason"], "scale/2-workers/1")
    (asked,) = job.events("monitor.nodes")
    assert (asked["nodes"], asked["reason"]) == (2, "2 workers need 2 nodes, and 1 is there")
    job.until_trains({"a-0", "local-1-0"})
    job.stop()
    job.check()
