"""Tests for validating user requests to a running job: drain, scale and checkpoint."""

from __future__ import annotations

import pytest

from reknit._utils.errors import UsageError
from reknit.events import (
    AgentJoined,
    CheckpointRequested,
    DrainRequested,
    JobScaled,
    JobSubmitted,
    Member,
    MilestoneReached,
    NodeReady,
    RunConfiguration,
    WorkerStarted,
    WorldChanged,
)
from reknit.job.status import requests
from reknit.job.status.model import Status
from support.services.history import member, registered, world
from support.status import after_event

TERMS = RunConfiguration(slots=4, micro_batch=5, samples=100, epochs=2, seed=1)


def job(*workers: str) -> Status:
    status = Status("j")
    spec = JobSubmitted(run="r1", script="t.py", checkpoint_dir="/c")
    for event in (spec, *(registered(w, TERMS) for w in workers), world(1, *map(member, workers))):
        status.apply(event, 0.0)
    return status


def job_with_node() -> Status:
    return after_event(job("n-0"), AgentJoined(node="n", run="r1", host="h", pid=1, nproc=1), 0.0)


def test_valid_request_returns_event() -> None:
    assert requests.drain(job("n-0", "n-1"), "n-0", "hot") == DrainRequested(
        target="n-0", reason="hot", is_manual=True
    )
    replaced = DrainRequested(target="n-0", replace=True, is_manual=True)
    assert requests.drain(job("n-0"), "n-0", replace=True) == replaced, (
        "the last worker can be replaced, because its replacement joins first"
    )
    assert requests.scale(job("n-0"), 4) == JobScaled(workers=4)
    requested = requests.checkpoint(job("n-0"), "before lunch")
    assert requested == CheckpointRequested(at_step=1, reason="before lunch")


def test_drain_refuses_name_of_both_node_and_worker() -> None:
    joined = AgentJoined(node="n-1", run="r1", host="h", pid=1, nproc=1)
    with pytest.raises(UsageError, match="n-1 is ambiguous"):
        requests.drain(after_event(job("n-0", "n-1"), joined, 0.0), "n-1")


def test_invalid_request_raises_usage_error() -> None:
    status = job("n-0")
    with pytest.raises(UsageError, match="n-0: it is the last worker of job j"):
        requests.drain(status, "n-0")
    with pytest.raises(UsageError, match="has no node or worker 'n-7'"):
        requests.drain(status, "n-7")
    with pytest.raises(UsageError, match="cannot replace n: it is a node"):
        requests.drain(job_with_node(), "n", replace=True)
    with pytest.raises(UsageError, match="cannot scale to 0 workers"):
        requests.scale(status, 0)
    with pytest.raises(UsageError, match="cannot scale job 'j' to 5 workers"):
        requests.scale(status, 5)
    with pytest.raises(UsageError, match="no checkpoint directory"):
        requests.checkpoint(Status("j"), "")


def job_that_is_not_known_to_resume(max_nodes: int = 1) -> Status:
    """Return a job with two ranks on node a, and the spare node b."""
    members = tuple(
        Member(worker=worker, incarnation=1, node=worker[0], pid=1, address="h:1")
        for worker in ("a-0", "a-1", "b-0", "b-1")
    )
    status = Status("j")
    for event in (
        JobSubmitted("r1", "t.py", mode="restart", max_nodes=max_nodes, known_to_resume=False),
        *(AgentJoined(node=node, run="r1", host="h", pid=1, nproc=2) for node in "ab"),
        *(WorkerStarted(worker=m.worker, incarnation=1, node=m.node, pid=1) for m in members),
        WorldChanged(generation=1, run="r1", mode="restart", status="running", members=members[:2]),
        NodeReady(node="b", run="r1", members=members[2:]),
    ):
        status.apply(event, 0.0)
    return status


def test_resize_is_refused_when_the_script_is_not_known_to_resume() -> None:
    status = job_that_is_not_known_to_resume()
    with pytest.raises(UsageError, match="not known to resume"):
        requests.scale(status, 1)
    for target, replace in ("a", False), ("a-1", False), ("a-1", True):
        with pytest.raises(UsageError, match="not known to resume"):
            requests.drain(status, target, replace=replace)


def test_spare_node_can_be_drained_when_the_script_is_not_known_to_resume() -> None:
    assert requests.drain(job_that_is_not_known_to_resume(), "b").target == "b"


def test_resize_is_permitted_with_state_or_with_several_sizes() -> None:
    uses_state = MilestoneReached("r1", 1, "setup", 0)
    for status in (
        after_event(job_that_is_not_known_to_resume(), uses_state, 0.0),
        job_that_is_not_known_to_resume(max_nodes=2),
    ):
        assert requests.scale(status, 1) == JobScaled(workers=1)
        assert requests.drain(status, "a-1").target == "a-1"
