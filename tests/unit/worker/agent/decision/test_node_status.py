"""Tests for the status of nodes that run no ranks."""

from __future__ import annotations

import pytest

from reknit._utils.errors import UsageError
from reknit.cli.status_lines import summary_lines
from reknit.events import (
    AgentJoined,
    JobSubmitted,
    Member,
    WorkerStarted,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.job.status import requests
from reknit.job.status.model import Status
from reknit.job.status.reporting import report


def test_status_distinguishes_dead_and_idle_nodes() -> None:
    survivor = Member(worker="a-0", incarnation=1, node="a", pid=2, address="a:2")
    status = Status("j")
    for event in (
        JobSubmitted(run="r", script="train.py", mode="restart"),
        *(
            AgentJoined(node=node, run="r", host=node, pid=1, nproc=2, liveness_address=f"{node}:1")
            for node in "abc"
        ),
        *(
            WorkerStarted(worker=name, incarnation=1, node=name[0], pid=2)
            for name in ("a-0", "b-0", "b-1")
        ),
        WorkerUnreachable(worker="b-0", incarnation=1, address="b:1", refused=True),
        WorldChanged(
            generation=2, run="r", mode="restart", status="running", members=(survivor,), reason=""
        ),
    ):
        status.apply(event, 0.0)
    assert [worker.state for worker in status.workers.values()] == ["active", "lost", "lost"]
    assert ("idle", "no workers on c") in summary_lines(report(status))
    with pytest.raises(UsageError, match="no node or worker 'b'"):
        requests.drain(status, "b")
