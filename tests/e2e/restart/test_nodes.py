"""Changes of membership in restart mode, with real launchers as nodes."""

from __future__ import annotations

import os
import signal

import pytest

from support.agents import until
from support.launchers import Place
from support.restart_jobs import JOB, TIMEOUT, RestartJob

pytestmark = pytest.mark.timeout(600)


def test_fixed_size_job_waits_for_a_replacement_node_and_a_spare_waits_warm(place: Place) -> None:
    job = RestartJob(place)

    def start(name: str):
        return job.start_node("--nnodes", "2", "--node", name, "--last-call", "0", env={"NODE": name})

    first = start("a")
    first.until("waiting for 1 more node", TIMEOUT)
    second = start("b")
    assert [rank["environment"]["NODE"] for rank in job.ranks(0, 2)] == ["a", "b"]

    second.signal(signal.SIGKILL)
    until(lambda: job.status()["world"]["awaiting"], "the job waits", TIMEOUT)
    assert "node b was lost" in job.status()["failure"]["error"]
    third = start("c")
    assert [rank["environment"]["NODE"] for rank in job.ranks(1, 2)] == ["a", "c"]

    spare = start("d")
    job.wait_for_preloading(nodes=3)
    # The spare's first process was forked before the imports were loaded, and is replaced once.
    until(lambda: sum('"d-0"' in line and "node.ready" in line for line in _events(place)) == 2, "the spare", TIMEOUT)
    place.call("drain", "c", "--job", JOB)
    ranks = job.ranks(1, 2)
    assert [(rank["environment"]["NODE"], rank["preloaded"]) for rank in ranks] == [("a", True), ("d", True)]
    assert third.wait(TIMEOUT) == 0
    job.finish(first, spare)
    assert not list(place.folder.glob("started-*-1-*")), "the job ran with a single rank"


def _events(place: Place) -> list[str]:
    return [str(event).replace("'", '"') for event in place.json("events", "--job", JOB, "--area", "node")]


def test_size_follows_joining_nodes_scale_and_drain(place: Place) -> None:
    job = RestartJob(place)
    first = job.start_node("--nnodes", "1:2", "--node", "a", "--last-call", "0")
    job.ranks(0, 1)
    second = job.start_node("--nnodes", "1:2", "--node", "b")
    job.ranks(0, 2)
    place.call("scale", "3", "--job", JOB)
    assert [rank["environment"]["LOCAL_RANK"] for rank in job.ranks(0, 3)] == ["0", "1", "0"]
    place.call("drain", "a-0", "--job", JOB)
    assert [rank["environment"]["LOCAL_RANK"] for rank in job.ranks(0, 2)] == ["0", "0"]
    job.finish(first, second)
    assert job.status()["failure"] is None


def test_ranks_survive_the_control_plane_and_are_restarted_by_its_successor(place: Place) -> None:
    job = RestartJob(place)
    node = job.start_node("--nproc-per-node", "2")
    job.ranks(0, 2)
    for pid in place.pids("nats-server") + place.pids("membership"):
        os.kill(pid, signal.SIGKILL)
    job.command(1, "raise ValueError('bad batch')")
    job.ranks(1, 2)
    job.finish(node)
    assert job.status()["failure"]["rank"] == 1
