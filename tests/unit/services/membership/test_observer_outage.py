"""Tests that the membership service does not evict workers when the service itself is disconnected
or paused.
"""

from __future__ import annotations

import pytest

from reknit.bus.reducer_types import Tick
from reknit.events import ProcessStateChanged
from support.membership.fake_cluster import FakeCluster

NAMES = [f"{n}-{i}" for n in "abcd" for i in range(2)]


def four_node_cluster() -> FakeCluster:
    cluster = FakeCluster(min_nodes=1, max_nodes=4, nproc_per_node=2)
    cluster.start_run(*NAMES)
    cluster.committed(3)
    cluster.run(2.0)
    return cluster


@pytest.mark.parametrize("seconds", [1.0, 10.0, 60.0])
def test_broker_outage_evicts_no_worker(seconds: float) -> None:
    cluster = four_node_cluster()
    cluster.broker_down = True
    cluster.run(seconds)
    cluster.broker_down = False
    cluster.run(10.0)
    assert len(cluster.worlds) == 1
    assert not cluster.probes


@pytest.mark.parametrize("seconds", [1.0, 10.0])
def test_slowly_reconnecting_workers_are_not_evicted(seconds: float) -> None:
    """Workers reconnect one by one over several seconds while their peers wait in the
    all-reduce.
    """
    cluster = four_node_cluster()
    cluster.broker_down = True
    for proc in cluster.workers.values():
        proc.phase = "reduce"
    cluster.workers["d-1"].phase = "compute"
    cluster.run(seconds)
    cluster.broker_down = False
    for i, name in enumerate(NAMES):
        cluster.workers[name].sends_heartbeats = False
        cluster.later(
            0.3 * i, lambda name=name: setattr(cluster.workers[name], "sends_heartbeats", True)
        )
    cluster.run(15.0)
    assert len(cluster.worlds) == 1


def test_mass_disconnect_triggers_probes_but_no_eviction() -> None:
    cluster = four_node_cluster()
    for proc in cluster.workers.values():
        cluster.disconnect(proc.client_id)
    cluster.broker_down = True
    cluster.run(5.0)
    cluster.broker_down = False
    cluster.run(5.0)
    assert len(cluster.worlds) == 1
    assert len({d.worker for d in cluster.probes}) == len(NAMES)


@pytest.mark.parametrize("back_after", [3.0, 20.0])
def test_isolated_control_plane_evicts_no_worker(back_after: float) -> None:
    """Disconnects and probe timeouts for all workers indicate that the control plane itself is
    partitioned.
    """
    cluster = four_node_cluster()
    cluster.broker_down = True
    for proc in cluster.workers.values():
        proc.probe_result = "silent"
    cluster.run(2.0)
    for proc in cluster.workers.values():
        cluster.disconnect(proc.client_id)
    cluster.run(back_after)
    assert len(cluster.probes) >= len(NAMES)
    cluster.broker_down = False
    for i, (name, proc) in enumerate(cluster.workers.items()):
        proc.probe_result, proc.sends_heartbeats = "open", False
        cluster.later(
            0.1 * i, lambda name=name: setattr(cluster.workers[name], "sends_heartbeats", True)
        )
    cluster.run(10.0)
    assert len(cluster.worlds) == 1


def test_worker_that_stays_unreachable_after_outage_is_evicted() -> None:
    cluster = four_node_cluster()
    cluster.broker_down = True
    for proc in cluster.workers.values():
        proc.probe_result = "silent"
        cluster.disconnect(proc.client_id)
    cluster.run(5.0)
    cluster.broker_down = False
    cluster.workers["c-0"].sends_heartbeats = False
    for name in NAMES:
        if name != "c-0":
            cluster.workers[name].probe_result = "open"
    assert cluster.until(lambda: "c-0" not in cluster.members) < 4.0
    assert len(cluster.members) == len(NAMES) - 1


def test_all_workers_are_evicted_after_one_minute_unreachable() -> None:
    cluster = four_node_cluster()
    cluster.broker_down = True
    for proc in cluster.workers.values():
        proc.probe_result = "silent"
        cluster.disconnect(proc.client_id)
    cluster.run(50.0)
    assert len(cluster.worlds) == 1
    cluster.run(20.0)
    assert cluster.world.status == "paused"


def test_death_during_outage_is_handled_once_reported() -> None:
    cluster = four_node_cluster()
    cluster.broker_down = True
    cluster.workers["b-0"].sends_heartbeats = False
    cluster.run(10.0)
    cluster.broker_down = False
    cluster.run(0.1)
    cluster.kill("b-0")
    assert cluster.until(lambda: "b-0" not in cluster.members) < 0.05


def test_worker_frozen_after_outage_is_evicted() -> None:
    cluster = four_node_cluster()
    cluster.broker_down = True
    cluster.run(10.0)
    cluster.broker_down = False
    cluster.run(3.0)
    proc = cluster.workers["b-0"]
    proc.sends_heartbeats = False
    cluster.publish(ProcessStateChanged(worker="b-0", incarnation=1, node="b", state="T stopped"))
    assert cluster.until(lambda: "b-0" not in cluster.members) < 2.0


def test_worker_frozen_during_outage_is_evicted_afterward() -> None:
    cluster = four_node_cluster()
    cluster.broker_down = True
    cluster.workers["b-0"].sends_heartbeats = False
    cluster.later(
        0.5,
        lambda: (
            cluster.publish(
                ProcessStateChanged(worker="b-0", incarnation=1, node="b", state="T stopped")
            )
            and None
        ),
    )
    cluster.run(5.0)
    cluster.broker_down = False
    assert cluster.until(lambda: "b-0" not in cluster.members) < 2.5


def test_pause_of_service_process_evicts_no_worker() -> None:
    """After a 20 s pause, the service's first input is a tick that is far ahead of every worker's
    last heartbeat.
    """
    cluster = four_node_cluster()
    for proc in cluster.workers.values():
        proc.phase = "reduce"
    service = cluster.services[0]
    cluster.suspend(21.0)
    cluster.run(20.0)
    for _ in range(3):
        cluster._deliver_input(service, Tick())
    cluster.run(5.0)
    assert len(cluster.worlds) == 1
    assert not cluster.probes


def test_heartbeats_from_unregistered_worker_are_ignored() -> None:
    cluster = four_node_cluster()
    ghost = cluster.start("ghost-0")
    cluster.workers["ghost-0"] = ghost
    cluster.run(3.0)
    assert len(cluster.worlds) == 1
