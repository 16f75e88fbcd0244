"""Tests for quarantining nodes that flap or whose workers fail repeatedly."""

from __future__ import annotations

import pytest

from reknit.bus.reducer_types import ReducerInput
from reknit.events import JobSubmitted, NodeQuarantined, WorkerExited, WorkerStarted
from reknit.services.membership.decide import decide
from reknit.services.membership.quarantine import MAX_BACKOFF, NodeFailureHistory, record_failure
from reknit.services.membership.state import LogState, MembershipState
from support.membership.fake_cluster import EPOCH, FakeCluster, FakeService

BAD = "exit code 1: RuntimeError: CUDA error: uncorrectable ECC error"


# Quarantine rules


def fail(log_state: LogState, node: str, *times: float, alone: bool = False) -> None:
    for at in times:
        record_failure(log_state.node_histories, node, at, BAD, alone=alone)


@pytest.mark.parametrize(
    ("flaps", "seconds"),
    [(0, 0), (1, 0), (3, 0), (4, 5), (5, 10), (6, 20), (7, 40), (8, 60), (9, 60), (10_000, 60)],
)
def test_backoff_doubles_up_to_limit(flaps: int, seconds: float) -> None:
    history = NodeFailureHistory()
    for _ in range(flaps):
        history.record_rejoin(0.0)
    assert history.backoff_until == seconds


@pytest.mark.parametrize(
    ("number", "seconds"), [(1, 60), (2, 120), (3, 240), (6, 1920), (7, 3600), (10_000, 3600)]
)
def test_quarantine_doubles_up_to_limit(number: int, seconds: float) -> None:
    history = NodeFailureHistory()
    for _ in range(number):
        history.quarantine(0.0, BAD)
    assert history.quarantined_until == seconds


def test_fourth_rejoin_triggers_backoff() -> None:
    history = NodeFailureHistory()
    for at in (10.0, 20.0, 30.0):
        history.record_rejoin(at)
        assert history.active_period("a", "r", at) is None
    history.record_rejoin(40.0)
    found = history.active_period("a", "r", 40.0)
    assert found is not None
    assert (found.cause, found.until, found.seconds, found.count) == ("flapping", 45.0, 5.0, 4)
    assert found.reason == "rejoined 4 times; backing off for 5 s"
    assert history.active_period("a", "r", 44.999) is not None
    assert history.active_period("a", "r", 45.0) is None


@pytest.mark.parametrize(("pause", "flaps"), [(59, 7), (61, 6), (180, 4), (3600, 1)])
def test_flap_count_decays_over_time(pause: float, flaps: int) -> None:
    history = NodeFailureHistory()
    for at in [*range(6), 5 + pause]:
        history.record_rejoin(at)
    assert (history.flaps, history.rejoins) == (flaps, 7)


def test_workers_rejoining_together_count_as_one_flap() -> None:
    history = NodeFailureHistory()
    for at, rejoins in (10.0, 1), (10.1, 1), (11.9, 1), (13.0, 2):
        history.record_worker_rejoin(at)
        assert history.rejoins == rejoins


def test_flapping_during_backoff_never_shortens_it() -> None:
    history = NodeFailureHistory()
    ends = []
    for i in range(12):
        history.record_rejoin(i * 0.5)
        ends.append(history.backoff_until)
    assert ends == sorted(ends)
    assert history.backoff_until == 11 * 0.5 + 60.0


def test_three_failures_quarantine_node_temporarily() -> None:
    log_state = LogState()
    fail(log_state, "bad", 10.0, 100.0)
    assert log_state.quarantined_nodes(100.0) == {}
    fail(log_state, "bad", 200.0)
    found = log_state.quarantined_nodes(200.0)["bad"]
    assert (found.cause, found.until, found.count) == ("failing", 260.0, 3)
    assert (
        found.reason == f"quarantined for 60 s: 3 workers failed within 3 min (last error: {BAD})"
    )
    assert log_state.quarantined_nodes(260.0) == {}


def test_quarantine_grows_until_node_has_been_stable() -> None:
    log_state = LogState()
    for at, seconds in (0, 60), (100, 120), (222 + 2 * 3600, 60):
        fail(log_state, "bad", at, at + 1, at + 2)
        assert log_state.node_histories["bad"].quarantined_until == at + 2 + seconds


@pytest.mark.parametrize(
    ("code", "out_of_memory", "counts"),
    [
        (-1, False, False),
        (-9, False, False),
        (-15, False, False),
        (-9, True, True),
        (-11, False, True),
        (1, False, True),
    ],
)
def test_only_exits_that_are_not_external_count_against_the_node(
    code: int, out_of_memory: bool, counts: bool
) -> None:
    state = MembershipState("j", "m0")
    for event in (
        JobSubmitted(run="r", script="train.py"),
        WorkerStarted(worker="a-0", incarnation=1, node="a", pid=1),
        WorkerExited(
            worker="a-0", incarnation=1, node="a", pid=1, code=code, out_of_memory=out_of_memory
        ),
    ):
        decide(state, ReducerInput("j", event, 0.0, seq=1))
    log_state = state.log_state
    assert len(log_state.failures) == 1
    assert log_state.node_histories.get("a", NodeFailureHistory()).total_failures == counts


def test_failures_on_all_nodes_quarantine_no_node() -> None:
    log_state = LogState()
    for i in range(20):
        fail(log_state, ("a", "b")[i % 2], float(i))
    assert log_state.quarantined_nodes(20.0) == {}


def test_only_node_is_not_quarantined_until_another_joins() -> None:
    log_state = LogState()
    for i in range(5):
        fail(log_state, "a", float(i), alone=True)
    assert log_state.quarantined_nodes(5.0) == {}
    assert log_state.node_histories["a"].total_failures == 5
    fail(log_state, "a", 6.0)
    assert set(log_state.quarantined_nodes(6.0)) == {"a"}


def test_old_failures_expire() -> None:
    log_state = LogState()
    for i in range(10):
        fail(log_state, "a", i * 301.0)
    assert log_state.quarantined_nodes(10 * 301.0) == {}
    assert log_state.node_histories["a"].total_failures == 10


# Quarantine in a cluster


def flap(cluster: FakeCluster, node: str, incarnation: int, wait: float = 0.2) -> None:
    """Kill and restart a node's agent and its worker."""
    cluster.nodes[node] = False
    proc = cluster.workers[f"{node}-0"]
    cluster.kill(proc.worker, silent=True)
    cluster.disconnect(proc.client_id)
    cluster.disconnect(0, f"agent/{node}")
    cluster.run(wait)
    cluster.node(node)
    cluster.register(f"{node}-0", incarnation)


def two_node_cluster(**spec: int) -> FakeCluster:
    cluster = FakeCluster(min_nodes=1, max_nodes=2, last_call=0, **spec)
    cluster.start_run("a-0", "b-0")
    cluster.committed(0)
    return cluster


def quarantine_events(cluster: FakeCluster) -> list[NodeQuarantined]:
    return [e for _, e, _ in cluster.log if isinstance(e, NodeQuarantined)]


@pytest.mark.parametrize("wait", [0.02, 0.2, 1.0, 1.5, 3.0])
def test_flapping_node_is_quarantined_and_later_admitted(wait: float) -> None:
    cluster = two_node_cluster()
    for i in range(6):
        flap(cluster, "b", i + 2, wait)
        cluster.run(1.0)
    assert cluster.members == ["a-0"], "the flapping node must be quarantined"
    assert {e.cause for e in quarantine_events(cluster)} == {"flapping"}
    assert len({(e.until, e.node) for e in quarantine_events(cluster)}) == len(
        quarantine_events(cluster)
    ), "each quarantine must be published once"
    last = quarantine_events(cluster)[-1]
    assert last.until - EPOCH > cluster.now
    assert "rejoined" in last.reason
    cluster.run(last.until - EPOCH - cluster.now - 0.05)
    assert cluster.members == ["a-0"]
    cluster.run(1.0)
    assert cluster.members == ["a-0", "b-0"]
    assert cluster.world.restarts == 0, "a flapping node must not use the restart budget"


def test_change_reason_mentions_quarantined_node() -> None:
    cluster = two_node_cluster(nproc_per_node=2)
    for i in range(5):
        flap(cluster, "b", i + 2)
        cluster.run(1.0)
    cluster.register("a-1")
    cluster.run(2.0)
    assert cluster.members == ["a-0", "a-1"]
    assert "b is not admitted (rejoined 5 times" in cluster.world.reason


def test_quarantined_node_is_admitted_to_avoid_pause() -> None:
    cluster = two_node_cluster()
    for i in range(5):
        flap(cluster, "b", i + 2)
        cluster.run(1.0)
    assert cluster.members == ["a-0"]
    cluster.kill("a-0")
    cluster.run(4.0)
    assert cluster.members == ["b-0"]
    assert cluster.world.status == "running"


def test_repeated_script_failure_does_not_quarantine_only_node() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=1, nproc_per_node=1, last_call=0)
    cluster.start_run("a-0")
    for attempt in range(2, 6):
        assert cluster.end is None
        cluster.failed("a-0", "ValueError: bad sample", step=5)
        cluster.run(1.0)
        if cluster.end is None:
            cluster.register("a-0", attempt)
            cluster.run(2.0)
    assert cluster.end is not None
    assert cluster.end.reason.endswith(
        "step 5 failed repeatedly, which indicates a problem in the script or its data"
    )
    assert quarantine_events(cluster) == []


def test_quarantine_does_not_evict_current_members() -> None:
    """Quarantine applies only to admission, so healthy members on a quarantined node keep
    training.
    """
    cluster = FakeCluster(min_nodes=1, max_nodes=2, nproc_per_node=4, last_call=0)
    cluster.start_run("a-0", "b-0", "b-1", "b-2", "b-3")
    cluster.committed(0)
    for i in range(3):
        cluster.failed("b-3", BAD, step=5 + 20 * i)
        cluster.run(1.0)
        cluster.committed(20 * (i + 1))
        cluster.register("b-3", i + 2)
        cluster.run(2.0)
    assert [e.cause for e in quarantine_events(cluster)] == ["failing"]
    assert cluster.members == ["a-0", "b-0", "b-1", "b-2"], (
        "only the failing worker must be excluded"
    )
    cluster.run(62.0)
    assert set(cluster.members) == {"a-0", "b-0", "b-1", "b-2", "b-3"}, "the quarantine must expire"


def test_failures_during_quarantine_neither_use_budget_nor_extend_it() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2, last_call=0, max_restarts=5)
    cluster.start_run("a-0", "b-0")
    cluster.committed(0)
    for i in range(12):
        cluster.exited("b-0", code=1, stderr_tail="RuntimeError: bad node")
        cluster.register("b-0", i + 2)
        cluster.committed(i + 1)
        cluster.run(1.0)
    assert cluster.end is None, "the job must continue without the quarantined node"
    assert cluster.world.restarts == 3
    assert [e.cause for e in quarantine_events(cluster)] == ["failing"]
    cluster.run(62.0)
    assert cluster.members == ["a-0", "b-0"], "the quarantine must expire"


def test_repeated_hangs_quarantine_node() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2, last_call=0, stuck_after=5)
    cluster.start_run("a-0", "b-0")
    cluster.committed(0)
    for i in range(3):
        cluster.workers["a-0"].phase = "reduce"
        cluster.workers["a-0"].in_phase = 0.0
        cluster.until(lambda: cluster.members == ["a-0"])
        cluster.workers["a-0"].phase = "compute"
        cluster.workers["b-0"].sends_heartbeats = False
        cluster.register("b-0", i + 2)
        cluster.run(2.0)
    assert [e.cause for e in quarantine_events(cluster)] == ["failing"]
    assert "hung" in quarantine_events(cluster)[0].reason
    assert cluster.members == ["a-0"]


def test_restarted_and_redundant_services_agree_on_quarantine() -> None:
    cluster = two_node_cluster()
    cluster.services.append(FakeService(cluster.services[0].view.__class__("job", "m1")))
    cluster.services[1] = FakeService(cluster.replay())
    for i in range(6):
        flap(cluster, "b", i + 2)
        cluster.run(1.0)
    assert (
        cluster.replay().log_state
        == cluster.services[0].view.log_state
        == cluster.services[1].view.log_state
    )
    assert [e.until for e in quarantine_events(cluster)] == sorted(
        {e.until for e in quarantine_events(cluster)}
    ), "each quarantine must be published once"
    end = quarantine_events(cluster)[-1].until - EPOCH
    cluster.services = [FakeService(cluster.replay())]
    cluster.run(end - cluster.now - 0.2)
    assert cluster.members == ["a-0"]
    cluster.run(1.0)
    assert cluster.members == ["a-0", "b-0"]


def test_new_run_clears_quarantine() -> None:
    cluster = two_node_cluster()
    for i in range(5):
        flap(cluster, "b", i + 2)
        cluster.run(1.0)
    cluster.stop(at_once=True)
    cluster.run(7.0)
    assert cluster.end is not None
    cluster.submit("run2", max_nodes=2, last_call=0)
    cluster.node("a")
    cluster.node("b")
    cluster.register("a-0", 20)
    cluster.register("b-0", 20)
    cluster.run(2.0)
    assert set(cluster.members) == {"a-0", "b-0"}


@pytest.mark.parametrize("newer", [0, 1], ids=["same incarnation", "new incarnation"])
def test_each_rejoin_after_eviction_counts_as_flap(newer: int) -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=3)
    cluster.start_run("a-0", "b-0", "c-0")
    cluster.committed(3)
    for count in range(1, 5):
        cluster.run(3.0)
        proc = cluster.workers["b-0"]
        proc.sends_heartbeats = False
        proc.probe_result = "no answer"
        cluster.until(lambda: "b-0" not in cluster.members)
        proc.sends_heartbeats, proc.probe_result = True, "open"
        cluster.run(0.3)
        cluster.reregister("b-0", incarnation=proc.incarnation + newer)
        assert cluster.services[0].view.log_state.node_histories["b"].flaps == count
        cluster.caught_up("b-0")
        took = cluster.until(lambda: "b-0" in cluster.members)
        assert (took > 4.0) == (count > 3)
    assert [e.cause for e in quarantine_events(cluster)] == ["flapping"]


def test_process_start_does_not_count_as_flap() -> None:
    cluster = two_node_cluster()
    for i in range(20):
        cluster.publish(WorkerStarted(worker="b-1", incarnation=i + 1, node="b", pid=i + 1))
    assert cluster.services[0].view.log_state.node_histories == {}


def test_broker_clock_jump_does_not_extend_backoff_beyond_limit() -> None:
    """The broker's clock can jump in either direction, for example on failover.

    That must not evict a worker.
    """
    for jump in (-3600.0, 3600.0):
        cluster = two_node_cluster()
        for i in range(5):
            flap(cluster, "b", i + 2)
            cluster.run(1.0)
        cluster.epoch += jump
        cluster.run(1.0)
        assert set(cluster.members) == {"a-0", "b-0"}
        flap(cluster, "b", 9)
        cluster.run(MAX_BACKOFF + 2.0)
        assert set(cluster.members) == {"a-0", "b-0"}
        assert cluster.replay().log_state == cluster.services[0].view.log_state


def test_rejoin_counts_once_when_clock_was_set_back() -> None:
    history = NodeFailureHistory()
    history.record_rejoin(1000.0)
    history.record_rejoin(400.0)
    assert history.flaps == 2
