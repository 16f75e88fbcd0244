"""The lifetime of the alert `node-lost` in both modes."""

from __future__ import annotations

import copy

import pytest
from msgspec.structs import replace

from reknit.events import (
    AgentJoined,
    AgentLeft,
    Evidence,
    HostsListed,
    JobScaled,
    ListedHost,
    WorkerExited,
    WorkerLeaving,
    WorkerStarted,
)
from reknit.services.monitor.metrics import Sources
from support.services.history import registered, world
from support.services.watched import TERMS, MonitoredJob

RAISED, CLEARED = ("node-lost", "c", "raised"), ("node-lost", "c", "cleared")


def join(job: MonitoredJob, node: str) -> None:
    job.publish(AgentJoined(node=node, run="r1", host=node, pid=1, nproc=1))


def train(job: MonitoredJob, *nodes: str, **more: object) -> None:
    job.change(*(f"{node}-0" for node in nodes), mode=job.state.status.mode, **more)


def started(mode: str) -> MonitoredJob:
    job = MonitoredJob("a-0", "b-0", "c-0", max_nodes=8, mode=mode)
    for node in "abc":
        join(job, node)
    train(job, *"abc")
    job.advance(5)
    return job


def active(job: MonitoredJob) -> set[tuple[str, str]]:
    return {key for key in job.state.status.alerts if key[0].endswith("-lost")}


def losses(job: MonitoredJob) -> float:
    metrics = Sources(lambda: {"j": job.state}, None).collect()
    (failures,) = (metric for metric in metrics if metric.name == "reknit_worker_failures")
    return sum(each.value for each in failures.samples if each.labels["cause"] == "node_lost")


@pytest.fixture(params=["ring-silent", "ring-reported", "restart-silent", "restart-reported"])
def job(request: pytest.FixtureRequest) -> MonitoredJob:
    """A job that has lost node c, whose agent has either vanished or been reported as dead."""
    mode, _, how = request.param.partition("-")
    job = started(mode)
    if how == "reported":
        agent = job.state.status.nodes["c"].join_seq
        job.publish(AgentLeft("c", "its agent died", lost_join_seq=agent, is_from_subreaper=True))
    if mode == "restart":
        silence = Evidence("c", "heartbeat", "membership")
        job.generation += 1
        evidence = (silence,) if how == "silent" else ()
        job.publish(world(job.generation, mode=mode, status="paused", evidence=evidence))
    train(job, *"ab", removed=("c-0",), reason="c-0 died")
    for _ in range(20):
        assert active(job)
        job.advance(0.5)
    assert active(job) == {("node-lost", "c")}
    return job


@pytest.mark.parametrize("successor", ["c", "d"])
def test_alert_is_active_until_the_node_is_replaced(job: MonitoredJob, successor: str) -> None:
    before = len(job.alert_log())
    job.advance(90)
    job.restart_monitor()
    join(job, successor)
    job.incarnations[f"{successor}-0"] = 2
    job.publish(registered(f"{successor}-0", TERMS, incarnation=2))
    job.advance(30)
    assert active(job) == {("node-lost", "c")}
    train(job, "a", "b", successor)
    job.advance(30)
    assert [entry for entry in job.alert_log()[before:] if "lost" in entry[0]] == [CLEARED]
    assert job.alert_log().count(RAISED) == losses(job) == 1
    assert "missing" not in job.state.status.degraded_reason


@pytest.mark.parametrize(
    "event", [JobScaled(workers=2), HostsListed("r1", (ListedHost("a"), ListedHost("b")))]
)
def test_alert_is_cleared_when_the_job_no_longer_expects_the_node(
    job: MonitoredJob, event: JobScaled | HostsListed
) -> None:
    job.publish(event)
    job.advance(1)
    assert not active(job)


@pytest.mark.parametrize("mode", ["ring", "restart"])
def test_node_is_not_lost_when_it_leaves_gracefully(mode: str) -> None:
    job = started(mode)
    job.publish(WorkerLeaving(worker="c-0", incarnation=1, reason="drained"))
    job.publish(AgentLeft("c", "drained"))
    train(job, *"ab", removed=("c-0",), planned=True)
    job.advance(60)
    assert RAISED not in job.alert_log()


def without_worker_of_c() -> MonitoredJob:
    """Return a ring whose node c is healthy, but has yet to replace its only worker."""
    job = started("ring")
    job.publish(WorkerExited(worker="c-0", incarnation=1, node="c", pid=1, code=-9))
    train(job, *"ab", removed=("c-0",))
    job.workers.append("c-0")  # The agent keeps sending heartbeats.
    job.advance(60, silent=("c-0",))
    return job


def test_node_is_not_lost_when_only_its_worker_has_died() -> None:
    job = without_worker_of_c()
    assert (active(job), losses(job)) == ({("worker-lost", "c-0")}, 0)


def test_node_is_not_lost_when_it_reconnects_last_after_an_outage() -> None:
    job = without_worker_of_c()
    job.advance(20, silent=("a", "b", "c", "a-0", "b-0", "c-0"), commit=False)
    job.advance(2, silent=("c", "c-0"))
    job.advance(5, silent=("c-0",))
    assert RAISED not in job.alert_log()


@pytest.mark.parametrize("gave_up", [False, True])
def test_node_that_leaves_after_its_worker_died_is_lost_only_if_it_gave_up(gave_up: bool) -> None:
    job = without_worker_of_c()
    job.publish(AgentLeft("c", "left", gave_up=gave_up))
    job.advance(5, silent=("c", "c-0"))
    assert (RAISED in job.alert_log()) == gave_up


@pytest.mark.parametrize("job", ["ring-reported", "restart-reported"], indirect=True)
def test_one_new_node_replaces_one_of_two_lost_nodes(job: MonitoredJob) -> None:
    agent = job.state.status.nodes["b"].join_seq
    job.publish(AgentLeft("b", "its agent died", lost_join_seq=agent, is_from_subreaper=True))
    train(job, "a", removed=("b-0",))
    job.advance(5)
    assert active(job) == {("node-lost", "b"), ("node-lost", "c")}
    join(job, "d")
    train(job, *"ad")
    job.advance(5)
    assert (active(job), losses(job)) == ({("node-lost", "b")}, 2)


@pytest.mark.parametrize("job", ["restart-silent"], indirect=True)
def test_alert_survives_a_replay_that_omits_the_loss(job: MonitoredJob) -> None:
    complete = job.state
    abridged = copy.deepcopy(complete).mark_abridged()
    abridged.status.missing_nodes.clear()
    job.state = abridged
    job.advance(5)
    abridged.adopt_history(complete)
    job.advance(5)
    assert CLEARED not in job.alert_log()


def test_ring_incident_is_renamed_if_the_loss_is_reported_after_the_eviction() -> None:
    job = started("ring")
    train(job, *"ab", removed=("c-0",), evidence=(Evidence("c-0", "refused", "a-0"),))
    status = job.state.status
    assert status.timeline.incident.kind == "failure"
    job.publish(AgentLeft("c", lost_join_seq=status.nodes["c"].join_seq, is_from_subreaper=True))
    assert status.timeline.incident.kind == "node lost"


@pytest.mark.parametrize(("min_nodes", "state"), [(1, "running"), (8, "degraded")])
def test_elastic_job_is_not_degraded_by_a_node_that_is_gone(
    job: MonitoredJob, min_nodes: int, state: str
) -> None:
    status = job.state.status
    assert status.spec
    status.spec = replace(status.spec, min_nodes=min_nodes)
    job.publish(AgentLeft("c", "no heartbeat", lost=True))
    job.advance(90)
    assert status.state == state, status.degraded_reason
    assert active(job) == {("node-lost", "c")}


@pytest.mark.parametrize(("min_nodes", "is_raised"), [(1, False), (2, True)])
def test_slow_setup_is_not_a_lack_of_workers(min_nodes: int, is_raised: bool) -> None:
    job = MonitoredJob(min_nodes=min_nodes, max_nodes=2)
    join(job, "a")
    job.publish(WorkerStarted(worker="a-0", incarnation=1, node="a", pid=1))
    job.publish(world(2, status="paused", awaiting="a worker"))
    raised = ("insufficient-workers", "j", "raised")
    for _ in range(30):
        job.tick(10)
    assert (raised in job.alert_log()) == is_raised
    job.tick(1800)
    assert raised in job.alert_log()
