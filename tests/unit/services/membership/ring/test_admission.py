"""Tests for the admission of joining workers, which receive the state as members."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from reknit.events import ProcessStateChanged, WorkerCaughtUp
from support.membership.fake_cluster import FakeCluster, FakeService


def ring_of(*workers: str, **spec: object) -> FakeCluster:
    """Start a ring with committed steps in which joining workers sync only when the test calls
    `caught_up`.
    """
    cluster = FakeCluster(**{"min_nodes": 1, "max_nodes": 8, "last_call": 0.5, **spec})
    for worker in workers:
        cluster.register(worker)
    cluster.run(2.0)
    cluster.committed(3)
    cluster.sync_seconds = None
    return cluster


def test_joining_worker_is_admitted_when_it_has_registered() -> None:
    cluster = ring_of("a-0", "b-0")
    cluster.register("c-0")
    assert 0.09 < cluster.until(lambda: "c-0" in cluster.members) < 0.15
    assert cluster.world.planned
    assert cluster.world.reason == "c-0 joined; 3 workers continue"
    cluster.run(60.0)
    assert len(cluster.worlds) == 2


@pytest.mark.parametrize(
    "end",
    [
        lambda cluster: cluster.kill("c-0"),
        lambda cluster: cluster.dies("c-0"),
        lambda cluster: cluster.failed("c-0"),
        lambda cluster: cluster.node_left("c"),
        lambda cluster: (cluster.leaving("c-0"), cluster.idle("c-0")),
        lambda cluster: cluster.exited("c-0", code=0, expected=True),
        lambda cluster: (
            cluster.kill("c-0", silent=True),
            cluster.disconnect(cluster.workers["c-0"].client_id),
        ),
    ],
)
def test_exit_of_waiting_worker_causes_no_change(end: Callable[[FakeCluster], object]) -> None:
    cluster = ring_of("a-0", "b-0")
    cluster.register("c-0")
    end(cluster)
    cluster.run(1.0)
    # This event arrives after the worker has exited.
    cluster.publish(WorkerCaughtUp(worker="c-0", incarnation=1, generation=1, step=4))
    cluster.run(5.0)
    assert len(cluster.worlds) == 1


def test_worker_drained_while_waiting_is_not_admitted() -> None:
    cluster = ring_of("a-0", "b-0")
    cluster.register("c-0")
    cluster.drain("c")
    cluster.caught_up("c-0")
    cluster.run(5.0)
    assert len(cluster.worlds) == 1


def test_unrelated_change_admits_waiting_workers() -> None:
    cluster = ring_of("a-0", "b-0", "x-0")
    cluster.register("d-0")
    cluster.kill("x-0")
    assert cluster.until(lambda: "x-0" not in cluster.members) < 0.01
    assert cluster.world.reason.endswith("; d-0 joined; 3 workers continue")
    assert not cluster.world.planned


def test_slowly_starting_worker_delays_others_by_at_most_one_second() -> None:
    cluster = ring_of("a-0")
    cluster.start("b-0")
    cluster.register("c-0")
    assert 0.9 < cluster.until(lambda: "c-0" in cluster.members) < 1.1
    cluster.run(30.0)
    assert cluster.members == ["a-0", "c-0"]


@pytest.mark.parametrize("incarnation", [1, 2])
def test_evicted_worker_must_catch_up_again(incarnation: int) -> None:
    cluster = ring_of("a-0", "b-0", "c-0")
    cluster.workers["b-0"].sends_heartbeats = False
    frozen = ProcessStateChanged(worker="b-0", incarnation=1, node="b", state="T stopped")
    cluster.later(0.5, lambda: cluster.publish(frozen) and None)
    cluster.until(lambda: "b-0" not in cluster.members)
    cluster.workers["b-0"].sends_heartbeats = True
    cluster.reregister("b-0", incarnation=incarnation, state_step=3)
    cluster.run(1.0)
    assert cluster.members == ["a-0", "c-0", "b-0"]
    assert "b-0 rejoined with the state of step 3" in cluster.world.reason
    assert not cluster.services[0].view.log_state.workers["b-0"].has_state


def test_unresponsive_worker_is_not_admitted_until_heartbeats_resume() -> None:
    cluster = ring_of("a-0", "b-0")
    cluster.register("c-0")
    cluster.workers["c-0"].sends_heartbeats = False
    cluster.disconnect(cluster.workers["c-0"].client_id)
    cluster.run(10.0)
    assert len(cluster.worlds) == 1, "an unresponsive worker would block the ring"
    cluster.workers["c-0"].sends_heartbeats = True
    cluster.run(1.0)
    assert cluster.members == ["a-0", "b-0", "c-0"]


def test_frozen_worker_is_not_admitted_until_it_resumes() -> None:
    cluster = ring_of("a-0", "b-0")
    cluster.register("c-0")
    cluster.workers["c-0"].sends_heartbeats = False
    cluster.publish(ProcessStateChanged(worker="c-0", incarnation=1, node="c", state="T stopped"))
    cluster.kill("b-0")
    cluster.run(10.0)
    assert cluster.members == ["a-0"]
    cluster.publish(ProcessStateChanged(worker="c-0", incarnation=1, node="c", state="R running"))
    cluster.workers["c-0"].sends_heartbeats = True
    cluster.run(1.0)
    assert cluster.members == ["a-0", "c-0"]


def test_broker_outage_does_not_prevent_admission() -> None:
    cluster = ring_of("a-0", "b-0")
    cluster.broker_down = True
    cluster.run(5.0)
    cluster.register("c-0")
    cluster.broker_down = False
    cluster.run(1.0)
    assert cluster.members == ["a-0", "b-0", "c-0"]


def test_workers_above_maximum_are_admitted_as_spares() -> None:
    cluster = ring_of("a-0", "b-0", max_nodes=2)
    cluster.register("c-0")
    cluster.caught_up("c-0")
    cluster.run(1.0)
    assert cluster.roles == {"a-0": "active", "b-0": "active", "c-0": "spare"}
    cluster.kill("a-0")
    cluster.until(lambda: "a-0" not in cluster.members)
    assert cluster.members == ["c-0", "b-0"]


@pytest.mark.parametrize(
    "end", [lambda cluster: cluster.stop(), lambda cluster: cluster.finished("a-0", 10)]
)
def test_no_worker_is_admitted_while_run_is_ending(end: Callable[[FakeCluster], object]) -> None:
    cluster = ring_of("a-0", "b-0")
    cluster.register("c-0")
    end(cluster)
    cluster.caught_up("c-0")
    cluster.run(3.0)
    assert "c-0" not in cluster.members


@pytest.mark.parametrize("moment", ["syncing", "caught up", "inside"])
def test_restarted_service_remembers_which_workers_caught_up(moment: str) -> None:
    cluster = ring_of("a-0", "b-0")

    def restart() -> None:
        view = cluster.replay()
        assert view.log_state == cluster.services[0].view.log_state
        cluster.services[0] = FakeService(view)

    cluster.register("c-0")
    cluster.run(1.0)
    if moment == "syncing":
        restart()
    cluster.run(3.0)
    cluster.caught_up("c-0")
    if moment == "caught up":
        restart()
    cluster.run(1.0)
    if moment == "inside":
        restart()
    cluster.run(3.0)
    assert cluster.members == ["a-0", "b-0", "c-0"]
    assert len(cluster.worlds) == 2


def test_two_services_admit_worker_once() -> None:
    cluster = ring_of("a-0", "b-0", services=2)
    cluster.register("c-0")
    cluster.run(1.0)
    cluster.caught_up("c-0")
    cluster.run(3.0)
    assert cluster.members == ["a-0", "b-0", "c-0"]
    assert len(cluster.worlds) == 2


def test_death_during_sync_has_separate_trace() -> None:
    cluster = ring_of("a-0", "b-0", "x-0")
    cluster.register("c-0")
    registered = len(cluster.log)
    cluster.run(1.0)
    cluster.kill("x-0")
    cluster.run(1.0)
    assert [w.added for w in cluster.worlds[1:]] == [("c-0",), ()]
    join, death = cluster.changes[1:]
    assert (death.trace, death.span) == ("", "evict workers")
    assert join.trace == f"00-{registered}-b-01"


def test_each_scaling_request_causes_one_planned_change() -> None:
    cluster = ring_of("a-0", "b-0")
    cluster.sync_seconds = 0.3
    cluster.scale(4)
    cluster.until(lambda: bool(cluster.targets))
    for i, name in enumerate(("a-1", "b-1")):
        cluster.workers[name] = cluster.start(name)
        cluster.later(0.2 * i, lambda name=name: cluster.reregister(name))
    cluster.run(10.0)
    assert sorted(cluster.members) == ["a-0", "a-1", "b-0", "b-1"]
    cluster.scale(2)
    cluster.run(0.1)
    for i, name in enumerate(("a-1", "b-1")):
        cluster.leaving(name)
        cluster.later(0.01 * i, lambda name=name: cluster.idle(name))
    cluster.run(10.0)
    assert sorted(cluster.members) == ["a-0", "b-0"]
    assert [w.planned for w in cluster.worlds] == [False, True, True]
