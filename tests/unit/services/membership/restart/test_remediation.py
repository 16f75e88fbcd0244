"""The membership service applies the monitor's remedies in restart mode only if they are safe."""

from __future__ import annotations

import pytest

from reknit.events import (
    Alert,
    DrainRequested,
    JobRestartRequested,
    JobScaled,
    TargetsSet,
    UsableSizes,
    UsableSizesReported,
)
from support.simulation.elastic_job import ElasticJob


def propose(job: ElasticJob, remedy: str, target: str) -> None:
    job.service.publish(
        Alert("alert", target, "raised", "warning", "a reason", remedy=remedy, target=target)
    )


def restrict(job: ElasticJob, *sizes: int) -> None:
    job.service.publish(
        UsableSizesReported("r", job.world.generation, "batch", UsableSizes(sizes, "a reason"))
    )


@pytest.mark.parametrize(("remedy", "target"), [("drain", "b"), ("replace", "b-0"), ("scale", "1")])
@pytest.mark.parametrize(("uses_state", "acts"), [(True, True), (True, False), (False, True)])
def test_remedy_needs_state_and_the_setting(
    remedy: str, target: str, uses_state: bool, acts: bool
) -> None:
    settings = {"predict_failures": "act", "autoscale": "act"} if acts else {}
    job = ElasticJob("ab", uses_state=uses_state, **settings)
    job.run(5)
    propose(job, remedy, target)
    job.run(20)
    assert len(job.service.events(DrainRequested | JobScaled)) == (uses_state and acts)


def test_drain_waits_until_the_job_has_a_usable_size_without_the_node() -> None:
    job = ElasticJob("ab", predict_failures="act")
    job.run(20)
    restrict(job, 2)
    propose(job, "drain", "a")
    propose(job, "drain", "b")
    job.run(10)
    assert not job.service.events(DrainRequested)
    job.join("c")
    job.run(20)
    assert [drain.target for drain in job.service.events(DrainRequested)] == ["a"]


def test_one_restart_replaces_all_leaking_ranks() -> None:
    job = ElasticJob("ab", predict_failures="act")
    job.run(20)
    propose(job, "replace", "a-0")
    propose(job, "replace", "b-0")
    job.run(1)
    job.service.publish(JobRestartRequested(run="r", reason="the agent restarts its ranks"))
    job.run(30)
    assert len(job.service.events(DrainRequested)) == 1


def test_autoscaler_keeps_whole_nodes_and_a_usable_size() -> None:
    job = ElasticJob("abcd", autoscale="act")
    job.run(20)
    restrict(job, 2, 4)
    propose(job, "scale", "1")
    job.run(3)
    assert job.service.events(TargetsSet)[-1].targets == {"a": 1, "b": 1, "c": 0, "d": 0}


def test_late_spare_replaces_a_slow_node_that_is_proposed_again_after_a_restart() -> None:
    job = ElasticJob("ab", predict_failures="act", min_nodes=2, max_nodes=2)
    job.run(20)
    propose(job, "replace", "b")
    job.service.publish(JobRestartRequested(run="r", reason="an unrelated reason"))
    job.run(160)
    propose(job, "replace", "b")
    job.run(20)
    job.join("c")
    job.run(20)
    assert job.layouts == [["a", "b"], ["a", "b"], ["a", "c"]]
