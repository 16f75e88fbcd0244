"""The spans of the membership service's decisions, and the roots that the monitor gives them."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import pytest

from reknit.bus.reducer_types import Publication, ReducerInput
from reknit.events import Event, JobStopRequested, RingRecovered, WorkerUnreachable
from reknit.job.status.model import Status
from reknit.services.monitor import decide as monitor
from reknit.services.monitor.state import View
from support.membership.fake_cluster import FakeCluster, full_ring, open_ring
from support.restart_cluster import Cluster


def monitored(log: Iterable[Event]) -> tuple[dict[str, str], dict[str, str]]:
    """Return the kind of each incident by its trace, and the trace in which each alert starts."""
    view = View(Status("j"))
    roots, alerts = {}, {}
    for seq, event in enumerate(log, start=1):
        item = ReducerInput("j", event, float(seq), seq, publisher_time=seq, broker_time=seq)
        decision = monitor.decide(view, item)
        alerts = {each.span: each.trace_name for each in decision.publications} | alerts
        for action in decision.actions:
            if isinstance(action, monitor.RecoveryTrace):
                assert action.name not in roots
                roots[action.name] = action.period.incident.kind
    return roots, alerts


def roots_of(cluster: FakeCluster) -> dict[str, str]:
    return monitored(event for _, event, _ in cluster.log)[0]


def rows(publications: Iterable[Publication]) -> list[str]:
    return [row for each in publications for row in (*map(": ".join, each.failed), each.span)]


def commit_a_step(cluster: FakeCluster) -> None:
    cluster.run(2.0)
    cluster.publish(RingRecovered("a-0", cluster.world.generation, 4, 0.1))


def lose_node(cluster: FakeCluster) -> None:
    cluster.kill("c-0", silent=True)
    cluster.disconnect(0, "agent/c")


# --- Ring mode ---


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        (lambda cluster: cluster.dies("c-0"), []),  # The agent records the cause.
        (lambda cluster: cluster.failed("c-0"), ["worker c-0: raised an exception"]),
        (lose_node, ["node c: lost"]),
    ],
    ids=["kill", "exception", "node"],
)
def test_ring_failure_and_its_replacement_share_the_trace_of_the_incident(
    fault: Callable[[FakeCluster], None], expected: list[str]
) -> None:
    cluster = full_ring("a-0", "b-0", "c-0", max_nodes=8, last_call=0.5)
    cluster.changes.clear()
    fault(cluster)
    commit_a_step(cluster)
    cluster.register("d-0")
    commit_a_step(cluster)
    assert rows(cluster.changes) == [*expected, "evict workers", "admit replacement"]
    assert [bool(each.error) for each in cluster.changes] == [True, False]
    assert roots_of(cluster) == {each.trace_name: "failure" for each in cluster.changes}

    cluster.register("e-0")
    commit_a_step(cluster)
    assert (cluster.changes[-1].span, cluster.changes[-1].trace_name) == ("admit workers", "")


def test_broken_link_is_a_failure_without_a_failed_worker() -> None:
    cluster = full_ring("a-0", "b-0")
    cluster.broken("a-0", "b-0")
    commit_a_step(cluster)
    (rebuild,) = cluster.changes[1:]
    assert (rows([rebuild]), rebuild.error) == (["rebuild the ring"], cluster.world.reason)
    assert roots_of(cluster) == {rebuild.trace_name: "failure"}


def test_ring_that_never_recovers_gets_its_root_when_it_is_stopped() -> None:
    cluster = full_ring("a-0", "b-0", "c-0", min_nodes=3)
    lose_node(cluster)
    cluster.run(2.0)
    pause = cluster.changes[-1]
    assert rows([pause]) == ["node c: lost", "evict and pause"]
    assert pause.error
    assert not roots_of(cluster)
    cluster.stop(at_once=True)
    for worker in ("a-0", "b-0"):
        cluster.exited(worker, 0, expected=True)
    cluster.until(lambda: cluster.end is not None)
    assert list(roots_of(cluster)) == [pause.trace_name]


def test_graceful_changes_of_a_ring_are_no_failures() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.register("c-0")
    commit_a_step(cluster)
    cluster.idle("b-0")
    commit_a_step(cluster)
    assert rows(cluster.changes) == ["admit workers", "admit workers", "remove workers"]
    assert cluster.changes[1].trace  # The admission continues the trace of the worker's start.
    assert not any(each.error or each.trace_name for each in cluster.changes)
    assert not roots_of(cluster)


# --- Restart mode ---


def test_decisions_of_each_restart_are_spans_of_its_trace() -> None:
    cluster = Cluster("ab")
    names = []
    for rank in (1, 2):
        cluster.desk.published.clear()
        cluster.fail(rank, -9, None)
        published = cluster.desk.published
        assert rows(published) == ["stop all ranks", "find root cause", "start new attempt"]
        assert [each.error for each in published] == ["", cluster.failures[-1].error, ""]
        names += {each.trace_name for each in published}
    roots, _ = monitored(event for event, _ in cluster.desk.log)
    assert list(roots.items()) == [(name, "failure") for name in names]


def test_lost_node_is_named_before_the_job_has_recovered() -> None:
    cluster = Cluster("ab")
    cluster.desk.published.clear()
    rank = cluster.world.members[2]
    cluster.alive.remove("b")
    cluster.desk.publish(WorkerUnreachable(rank.worker, rank.incarnation, "b:1", True))
    cluster.wait(0.25)
    cluster.stop_others(2, 3)
    cluster.ready("a")
    cluster.wait(2.0)
    published = [each for each in cluster.desk.published if each.trace_name]
    assert rows(published) == [
        "node b: lost",
        "stop all ranks",
        "find root cause",
        "delay the restart",
    ]
    (name,) = {each.trace_name for each in published}
    cluster.desk.publish(JobStopRequested())
    cluster.wait(0.25)
    roots, alerts = monitored(event for event, _ in cluster.desk.log)
    assert roots == {name: "node lost"}
    assert alerts["raised node-lost"] == name


def test_failure_that_ends_the_run_stays_in_the_trace_of_the_incident() -> None:
    cluster = Cluster("ab", max_restarts=0)
    cluster.desk.published.clear()
    cluster.fail(1)
    published = cluster.desk.published
    assert rows(published) == ["stop all ranks", "find root cause", "end the run"]
    roots, _ = monitored(event for event, _ in cluster.desk.log)
    assert roots == {each.trace_name: "failure" for each in published}
