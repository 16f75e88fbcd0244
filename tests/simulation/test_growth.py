"""A job in restart mode grows only when the restart is worth its cost."""

from __future__ import annotations

import pytest

from reknit.cli.status_lines import summary_lines
from reknit.events import (
    JobRestartRequested,
    JobScaled,
    TargetsSet,
    UsableSizes,
    UsableSizesReported,
)
from reknit.job.status import requests
from reknit.job.status.reporting import report
from reknit.services.membership.state import MembershipState
from support.simulation.elastic_job import ElasticJob


def grown_job(**options: object) -> ElasticJob:
    """Return a job that has just restarted for its third node."""
    job = ElasticJob("ab", **options)
    job.run(30)
    job.join("c")
    while job.sizes == [2]:
        job.run(1)
    return job


def test_nodes_that_arrive_close_together_share_one_restart() -> None:
    job = ElasticJob("ab")
    job.run(30)
    for node in "cde":
        job.join(node)
        job.run(8)
    job.run(10)
    assert job.sizes == [2, 5]


def test_node_that_fills_the_job_does_not_wait_for_more_nodes() -> None:
    job = ElasticJob("ab", max_nodes=3)
    job.run(30)
    job.join("c")
    job.run(3)
    assert job.sizes == [2, 3]


def test_steady_arrivals_postpone_growth_only_for_a_limited_time() -> None:
    job = ElasticJob("ab", max_nodes=100)
    job.run(30)
    for number in range(25):
        job.join(f"n{number}")
        job.run(5)
    assert len(job.sizes) == 3


@pytest.mark.parametrize("uses_state", [True, False])
def test_job_trains_for_a_multiple_of_its_restart_time_before_it_grows_again(
    uses_state: bool,
) -> None:
    job = grown_job(uses_state=uses_state)
    job.join("d")
    job.run(20)
    job.service.restart(MembershipState("j", "restarted"))
    job.run(30)
    assert job.sizes == [2, 3]
    line = dict(summary_lines(report(job.status(), None)))["waiting"]
    assert line.startswith("d until ")
    assert "must train for 44 s" in line
    job.run(10)
    assert job.sizes == [2, 3, 4]
    assert report(job.status(), None).deferred_growth is None


def test_scale_command_is_not_delayed() -> None:
    job = grown_job()
    job.join("d")
    job.service.publish(JobScaled(workers=4))
    job.run(4)
    assert job.sizes == [2, 3, 4]


def test_earlier_scale_command_does_not_exempt_a_later_node() -> None:
    job = grown_job()
    job.service.publish(JobScaled(workers=4))
    job.run(2)
    job.join("d")
    job.run(30)
    assert "d" not in job.service.events(TargetsSet)[-1].targets
    job.run(30)
    assert "d" in job.service.events(TargetsSet)[-1].targets


@pytest.mark.parametrize(
    ("lost", "min_nodes", "layout"), [("b", 1, "cd"), ("c", 2, "bd"), ("c", 1, "bd")]
)
def test_spare_replaces_a_lost_node_during_the_backoff(
    lost: str, min_nodes: int, layout: str
) -> None:
    job = ElasticJob("abcd", min_nodes=min_nodes, max_nodes=2)
    for node in ("a", lost):
        job.run(15)
        job.lose(node, is_reported=True)
    job.run(10)
    assert sorted(job.layouts[-1]) == list(layout)


def test_node_that_arrives_while_another_is_flapping_waits_until_a_user_restarts_the_job() -> None:
    job = grown_job()
    job.join("d")
    job.lose("c", is_reported=True)
    job.run(15)
    assert job.layouts[-1] == list("ab")
    job.service.publish(JobRestartRequested(run="r", reason="requested"))
    job.run(8)
    assert job.layouts[-1] == list("abd")


def test_drain_by_a_user_is_not_flapping() -> None:
    job = grown_job()
    job.join("d")
    job.service.publish(requests.drain(job.status(), "c"))
    job.lose("c", is_reported=True)
    job.run(8)
    assert job.layouts[-1] == list("abd")


def test_replacement_does_not_wait_when_the_job_has_trained_long_enough_before_the_loss() -> None:
    job = grown_job(max_nodes=3)
    job.run(150)
    job.lose("b", is_reported=True)
    job.run(15)
    job.join("d")
    job.run(3)
    assert job.sizes == [2, 3, 2, 3]


def test_growth_that_the_ranks_keep_rejecting_becomes_rare() -> None:
    job = grown_job()
    for _ in range(800):
        if job.world is not None and len(job.world.members) == 3:
            job.service.publish(
                UsableSizesReported(
                    "r", job.world.generation, "state", UsableSizes((2,), "a reason")
                )
            )
        job.run(1)
    assert job.sizes.count(3) == 4


def training_share(
    up: int, down: int, *, new_names: bool, is_reported: bool, seconds: int, **options: object
) -> float:
    """Return the fraction of its time for which a job trains, while a third node keeps joining and
    leaving.
    """
    job = ElasticJob("ab", max_nodes=3, max_restarts=10_000, **options)
    job.run(5)
    cycles = seconds // (up + down)
    for cycle in range(cycles):
        node = f"c{cycle}" if new_names else "c"
        job.join(node)
        job.run(up)
        job.lose(node, is_reported=is_reported)
        job.run(down)
    return job.trained / (cycles * (up + down))


@pytest.mark.slow
def test_flapping_node_prevents_training_only_without_the_backoff() -> None:
    flapping = {"new_names": True, "is_reported": False, "seconds": 900}
    assert training_share(25, 5, **flapping) > 0.65
    assert training_share(25, 5, **flapping, grow_after=0) < 0.25


@pytest.mark.slow
@pytest.mark.parametrize(
    ("up", "down", "setup", "new_names", "is_reported", "uses_state"),
    [
        (15, 1, 10, True, True, True),
        (15, 1, 10, True, False, False),
        (70, 70, 10, False, False, True),
        (60, 5, 90, True, True, False),
    ],
)
def test_flapping_node_leaves_most_of_the_time_for_training(
    up: int, down: int, setup: int, new_names: bool, is_reported: bool, uses_state: bool
) -> None:
    case = {"new_names": new_names, "is_reported": is_reported, "uses_state": uses_state}
    assert training_share(up, down, seconds=1200 + 20 * setup, setup=setup, **case) > 0.7
