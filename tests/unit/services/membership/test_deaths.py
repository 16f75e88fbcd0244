"""Tests for which evidence causes the eviction of a dead worker, and how quickly."""

from __future__ import annotations

import pytest

from reknit.events import ProcessStateChanged, WorldChanged
from support.membership.fake_cluster import FakeCluster, full_ring

SOON = 0.06
"""Time in seconds allowed for an eviction on conclusive evidence, which takes a few event round
trips.
"""


def gone(cluster: FakeCluster, worker: str) -> float:
    return cluster.until(lambda: worker not in cluster.members, 10.0)


def stuck(cluster: FakeCluster, worker: str, state: str) -> None:
    proc = cluster.workers[worker]
    cluster.publish(
        ProcessStateChanged(
            worker=worker, incarnation=proc.incarnation, node=proc.node, state=state, seconds=0.5
        )
    )


def test_process_exit_is_conclusive() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.kill("b-0")
    assert gone(cluster, "b-0") < SOON
    assert cluster.members == ["a-0", "c-0"]
    assert cluster.world.reason == "b-0 died: process exited (signal 9); 2 workers continue"
    assert [(e.source, e.certain) for e in cluster.world.evidence] == [("exit", True)]
    assert cluster.world.removed == ("b-0",)
    assert cluster.world.restarts == 1


def test_membership_change_includes_evidence_from_ring_neighbors() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.broken("a-0", "b-0")
    cluster.broken("c-0", "b-0")
    cluster.kill("b-0")
    gone(cluster, "b-0")
    assert "ring neighbors lost their connections" in cluster.world.reason
    assert [e.source for e in cluster.world.evidence] == ["exit", "ring", "ring"]


def test_disconnect_and_refused_probe_evict_without_agent_report() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.kill("b-0", silent=True)
    cluster.disconnect(cluster.workers["b-0"].client_id)
    assert gone(cluster, "b-0") < SOON
    assert {e.source for e in cluster.world.evidence} == {"refused", "disconnect"}


def test_connection_is_identified_by_name_after_reconnect() -> None:
    cluster = full_ring("a-0", "b-0")
    cluster.kill("b-0", silent=True)
    cluster.disconnect(99999, "b-0")
    assert gone(cluster, "b-0") < SOON


@pytest.mark.parametrize("name", ["launcher/b", "b", "monitor", "b-00"])
def test_unrelated_disconnect_triggers_no_probe(name: str) -> None:
    cluster = full_ring("a-0", "b-0")
    cluster.disconnect(99999, name)
    cluster.run(1.0)
    assert not cluster.probes


def test_reconnect_does_not_evict_worker() -> None:
    cluster = full_ring("a-0", "b-0")
    cluster.disconnect(cluster.workers["b-0"].client_id)
    cluster.run(10.0)
    assert [d.worker for d in cluster.probes] == ["b-0"]
    assert len(cluster.worlds) == 1


def test_killed_node_causes_one_change_within_milliseconds() -> None:
    cluster = full_ring("a-0", "b-0", "b-1", "b-2", "c-0")
    cluster.nodes["b"] = False
    for index in range(3):
        cluster.kill(f"b-{index}", silent=True)
        cluster.later(
            0.004 + 0.003 * index,
            lambda i=index: cluster.disconnect(cluster.workers[f"b-{i}"].client_id),
        )
    cluster.later(0.002, lambda: cluster.disconnect(0, "agent/b"))
    assert gone(cluster, "b-0") < SOON
    assert cluster.members == ["a-0", "c-0"]
    assert len(cluster.worlds) == 2
    assert cluster.world.restarts == 0, "a lost node must not count as a script failure"


def test_eviction_waits_for_pending_probes() -> None:
    cluster = full_ring("a-0", "b-0", "b-1", "b-2", "c-0")
    cluster.nodes["b"] = False
    for index in range(3):
        cluster.kill(f"b-{index}", silent=True)
        cluster.workers[f"b-{index}"].probe_seconds = 0.002 + 0.018 * index
    cluster.disconnect(0, "agent/b")
    assert gone(cluster, "b-0") < 0.1
    assert cluster.members == ["a-0", "c-0"]
    assert len(cluster.worlds) == 2


def test_wait_for_pending_probes_is_bounded() -> None:
    cluster = full_ring("a-0", "b-0", "b-1")
    cluster.kill("b-0", silent=True)
    cluster.disconnect(0, "agent/b")
    assert gone(cluster, "b-0") < 0.1
    assert cluster.members == ["a-0", "b-1"]


def test_membership_change_is_republished_only_when_lost() -> None:
    cluster = full_ring("a-0", "b-0")
    before = cluster.publish_attempts
    cluster.kill("b-0")
    cluster.run(5.0)
    assert cluster.publish_attempts == before + 1
    cluster.register("b-0", 2)
    cluster.run(1.0)
    before, cluster.drop_publications = cluster.publish_attempts, True
    cluster.kill("b-0")
    cluster.run(3.0)
    assert cluster.publish_attempts == before + 2
    cluster.drop_publications = False
    assert gone(cluster, "b-0") < 2.1


def test_agent_disconnect_triggers_probes_of_its_workers() -> None:
    cluster = full_ring("a-0", "b-0", "b-1")
    cluster.disconnect(0, "agent/b")
    cluster.run(3.0)
    assert sorted(d.worker for d in cluster.probes) == ["b-0", "b-1"]
    assert len(cluster.worlds) == 1, "workers that accept the probe must stay without their agent"


def test_simultaneous_deaths_cause_one_change() -> None:
    names = [f"n{i}-{j}" for i in range(8) for j in range(4)]
    cluster = full_ring(*names)
    for name in names[4:20]:
        cluster.kill(name)
    cluster.run(1.0)
    assert len(cluster.worlds) == 2
    assert cluster.members == names[:4] + names[20:]
    assert cluster.world.reason == (
        "n1-0, n1-1, n1-2 and 13 more died: processes exited or scripts raised exceptions; "
        "8 workers and 8 spares continue"  # A step has only eight slots.
    )


def test_heartbeats_from_previous_incarnation_are_ignored() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.kill("b-0")
    cluster.run(1.0)
    old = cluster.workers["b-0"]
    cluster.register("b-0", 2)
    cluster.run(2.0)
    assert "b-0" in cluster.members
    cluster.workers["b-0"].sends_heartbeats = False
    old.sends_heartbeats, cluster.workers["ghost"] = True, old
    cluster.later(0.5, lambda: stuck(cluster, "b-0", "T stopped"))
    assert gone(cluster, "b-0") < 4.5


def test_exit_of_previous_incarnation_is_ignored() -> None:
    cluster = full_ring("a-0", "b-0")
    cluster.kill("b-0")
    cluster.run(1.0)
    old = cluster.workers["b-0"]
    cluster.register("b-0", 2)
    cluster.run(1.0)
    worlds, new = len(cluster.worlds), cluster.workers["b-0"]
    cluster.workers["b-0"] = old
    cluster.exited("b-0")
    cluster.workers["b-0"] = new
    cluster.run(1.0)
    assert len(cluster.worlds) == worlds
    assert cluster.members == ["a-0", "b-0"]


def test_evicted_worker_rejoins_after_resuming() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.workers["a-0"].sends_heartbeats = False
    cluster.later(0.5, lambda: stuck(cluster, "a-0", "T stopped"))
    gone(cluster, "a-0")
    cluster.run(1.0)
    proc = cluster.workers["a-0"]
    proc.sends_heartbeats, proc.incarnation = True, proc.incarnation + 1
    cluster.reregister("a-0", state_step=17)
    cluster.run(0.5)
    assert cluster.members == ["b-0", "c-0", "a-0"]
    assert "a-0 rejoined with the state of step 17" in cluster.world.reason
    assert cluster.world.restarts == 0


def test_death_is_detected_when_agent_reports_older_incarnation() -> None:
    cluster = full_ring("a-0", "b-0", "c-0")
    cluster.workers["a-0"].sends_heartbeats = False
    cluster.later(0.5, lambda: stuck(cluster, "a-0", "T stopped"))
    gone(cluster, "a-0")
    proc = cluster.workers["a-0"]
    proc.sends_heartbeats, proc.incarnation = True, 2
    cluster.reregister("a-0", state_step=17)
    cluster.run(1.0)
    assert "a-0" in cluster.members
    proc.incarnation = 1
    cluster.kill("a-0")
    assert gone(cluster, "a-0") < SOON


def test_inferred_deaths_close_in_time_are_batched() -> None:
    cluster = full_ring(*(f"{n}-0" for n in "abcdef"))
    for delay, name in ((0.0, "b-0"), (0.06, "d-0"), (0.12, "e-0")):
        cluster.later(
            delay, lambda name=name: setattr(cluster.workers[name], "sends_heartbeats", False)
        )
        cluster.later(delay + 0.5, lambda name=name: stuck(cluster, name, "T stopped"))
    cluster.run(4.0)
    assert len(cluster.worlds) == 2
    assert cluster.members == ["a-0", "c-0", "f-0"]


def test_evidence_text_is_bounded_in_large_ring() -> None:
    """Listing every waiting worker for each dead worker would make the event grow quadratically."""
    size, lost = 60, 20
    cluster = full_ring(*(f"n{i}-0" for i in range(size)))
    for proc in cluster.workers.values():
        proc.phase, proc.in_phase = "reduce", 0.0
    for i in range(lost):
        cluster.nodes[f"n{i}"] = False
        cluster.kill(f"n{i}-0", silent=True)
        cluster.workers[f"n{i}-0"].probe_result = "silent"
    cluster.until(lambda: len(cluster.members) == size - lost, 10.0)
    waits = [e.detail for e in cluster.world.evidence if e.source == "progress"]
    assert waits
    assert all(
        f"and {size - lost - 4} more for " in detail and len(detail) < 100 for detail in waits
    )


def test_eviction_on_inconclusive_evidence_has_publish_deadline() -> None:
    """Inconclusive evidence can be retracted during a broker outage, while conclusive evidence
    stays valid.
    """
    for silent in (True, False):
        cluster = full_ring("a-0", "b-0", "c-0")
        cluster.drop_publications = True
        cluster.nodes["b"] = False
        cluster.kill("b-0", silent=silent)
        cluster.workers["b-0"].probe_result = "silent"
        outs = []
        publish = cluster._publish
        cluster._publish = lambda out, outs=outs, publish=publish: (outs.append(out), publish(out))  # type: ignore[method-assign]
        cluster.run(4.0)
        worlds = [out.ttl for out in outs if isinstance(out.event, WorldChanged)]
        assert worlds
        assert set(worlds) == ({1.0} if silent else {None})
