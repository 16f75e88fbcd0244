"""Tests for when and where joining workers are admitted, and why they are rejected."""

from __future__ import annotations

import msgspec
import pytest

from reknit.events import JobInexact
from support.membership.fake_cluster import TERMS, FakeCluster, open_ring


def test_joining_worker_is_placed_at_tail() -> None:
    cluster = open_ring("b-0", "c-0")
    cluster.register("a-0")
    assert 0.09 < cluster.until(lambda: "a-0" in cluster.members) < 0.15
    assert cluster.members == ["b-0", "c-0", "a-0"]
    assert cluster.world.added == ("a-0",)
    assert cluster.world.reason == "a-0 joined; 3 workers continue"
    assert [(e.about, e.source) for e in cluster.world.evidence] == [("a-0", "join")]


def test_simultaneous_joins_cause_one_change() -> None:
    cluster = open_ring("a-0")
    for i, name in enumerate("bcdefg"):
        cluster.later(0.015 * i, lambda name=name: cluster.register(f"{name}-0") and None)
    cluster.run(3.0)
    assert len(cluster.worlds) == 2
    assert sorted(cluster.members) == [f"{n}-0" for n in "abcdefg"]


def test_join_is_delayed_after_recent_change() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.register("c-0")
    cluster.until(lambda: "c-0" in cluster.members)
    cluster.register("d-0")
    assert 0.25 < cluster.until(lambda: "d-0" in cluster.members) < 0.45


def test_eviction_also_admits_waiting_workers() -> None:
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.register("d-0")
    cluster.kill("b-0")
    cluster.run(1.0)
    assert len(cluster.worlds) == 2
    assert cluster.members == ["a-0", "c-0", "d-0"]
    assert (
        cluster.world.reason
        == "b-0 died: process exited (signal 9); d-0 joined; 3 workers continue"
    )


def test_repeated_registration_causes_no_change() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.reregister("a-0", client_id=777)
    cluster.run(2.0)
    assert len(cluster.worlds) == 1
    assert not cluster.refusals
    cluster.disconnect(777)
    cluster.run(0.1)
    assert [d.worker for d in cluster.probes] == ["a-0"], (
        "the service must know the worker's new connection"
    )


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"slots": 4}, "slots differs: the job has 8, this worker has 4"),
        (
            {"parameters": ("w float32 5x2",)},
            "tensor 0 differs: the job has 'w float32 4x2', this worker has",
        ),
        ({"numerics": {"t": "2"}}, "numerics.t differs"),
    ],
)
def test_mismatched_configuration_is_rejected_without_disrupting_ring(
    changes: dict[str, object], expected: str
) -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.register("c-0", terms=msgspec.structs.replace(TERMS, **changes))
    cluster.run(5.0)
    assert [(r.worker, r.incarnation) for r in cluster.refusals] == [("c-0", 1)]
    assert expected in cluster.refusals[0].reason
    assert len(cluster.worlds) == 1


@pytest.mark.parametrize("incarnation", [3, 5])
def test_duplicate_worker_id_is_rejected(incarnation: int) -> None:
    cluster = open_ring("a-0")
    cluster.register("b-0", 5)
    cluster.run(1.0)
    first = cluster.workers["b-0"]
    second = cluster.start("b-0", incarnation, "b")
    cluster.workers["b-0"] = second
    cluster.reregister("b-0", pid=4711)
    cluster.run(1.0)
    assert cluster.refusals[0].incarnation == incarnation
    assert (
        f"worker ID b-0 is already in use by pid {first.pid} on b at {first.address}"
        in cluster.refusals[0].reason
    )
    assert [m.pid for m in cluster.world.members if m.worker == "b-0"] == [first.pid]


def test_duplicate_id_from_different_node_is_rejected_despite_higher_incarnation() -> None:
    cluster = open_ring("a-0", "b-0")
    first = cluster.workers["b-0"]
    second = cluster.start("b-0", 9, "c")
    cluster.workers["b-0"] = second
    cluster.reregister("b-0")
    cluster.run(1.0)
    assert (
        f"worker ID b-0 is already in use by pid {first.pid} on b at {first.address}"
        in cluster.refusals[0].reason
    )
    assert [m.pid for m in cluster.world.members if m.worker == "b-0"] == [first.pid]
    assert len(cluster.worlds) == 1


def test_higher_incarnation_replaces_previous_one() -> None:
    cluster = open_ring("a-0", "b-0", "c-0")
    cluster.register("b-0", 2)
    cluster.run(1.0)
    assert cluster.members == ["a-0", "c-0", "b-0"]
    assert [m.incarnation for m in cluster.world.members] == [1, 1, 2]
    assert (cluster.world.removed, cluster.world.added) == (("b-0",), ("b-0",))
    assert "b-0 died: restarted by its agent" in cluster.world.reason


def test_dead_worker_id_is_reusable_at_new_address_with_lower_incarnation() -> None:
    cluster = open_ring("a-0")
    cluster.register("b-0", 1000)
    cluster.run(1.0)
    cluster.kill("b-0")
    cluster.run(1.0)
    proc = cluster.register("b-0", 7)
    cluster.run(1.0)
    assert cluster.world.members[-1].address == proc.address
    assert not cluster.refusals


def test_dead_incarnation_cannot_rejoin() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.kill("b-0")
    cluster.run(1.0)
    cluster.reregister("b-0")
    cluster.run(1.0)
    assert cluster.members == ["a-0"]


def test_different_process_cannot_reuse_dead_incarnation() -> None:
    cluster = open_ring("a-0", "b-0")
    cluster.kill("b-0")
    cluster.run(1.0)
    cluster.reregister("b-0", pid=4711, address="127.0.0.1:9")
    cluster.run(1.0)
    assert cluster.members == ["a-0"]
    assert not cluster.refusals


def test_new_id_at_existing_address_evicts_old_worker() -> None:
    cluster = open_ring("a-0", "b-0")
    address = cluster.workers["b-0"].address
    cluster.workers["b-0"].sends_heartbeats = False
    cluster.register("b2-0", address=address)
    cluster.run(1.0)
    assert cluster.members == ["a-0", "b2-0"]
    assert "was taken over by" in cluster.world.reason
    assert all(len(w.members) <= 2 for w in cluster.worlds)


def test_worker_of_different_run_is_rejected() -> None:
    cluster = open_ring("a-0")
    cluster.register("b-0", run="yesterday")
    cluster.run(1.0)
    assert (
        cluster.refusals[0].reason
        == "the worker belongs to run yesterday, but the current run is run1"
    )


def test_flapping_worker_does_not_evict_others() -> None:
    cluster = open_ring("a-0", "b-0")
    for round_ in range(2, 12):
        cluster.kill("b-0")
        cluster.run([0.05, 0.2, 1.0, 2.0][round_ % 4])
        cluster.register("b-0", round_)
        cluster.run([0.05, 0.5, 1.0, 3.0][round_ % 4])
        assert all("a-0" in [m.worker for m in w.members] for w in cluster.worlds)
    cluster.run(2.0)
    assert cluster.members == ["a-0", "b-0"]
    assert cluster.world.restarts == 10


def test_worker_that_dies_before_admission_causes_no_change() -> None:
    cluster = open_ring("a-0")
    cluster.register("b-0")
    cluster.kill("b-0")
    cluster.run(2.0)
    assert len(cluster.worlds) == 1


def test_start_of_new_incarnation_evicts_previous_one() -> None:
    """An agent that was killed with its workers cannot report their exits after it restarts."""
    cluster = open_ring("a-0", "b-0")
    cluster.workers["b-0"].sends_heartbeats = False
    cluster.start("b-0", 2)
    cluster.run(0.5)
    assert cluster.members == ["a-0"]
    assert "restarted by its agent" in cluster.world.reason


def test_agent_restart_evicts_all_previous_workers_of_node() -> None:
    """A launcher is killed with all its processes and started again.

    The job pauses until the new workers register.
    """
    cluster = open_ring("a-0", "a-1")
    for worker in ("a-0", "a-1"):
        cluster.workers[worker].sends_heartbeats = False
    cluster.node("a", nproc=2)
    cluster.start("a-0", 2)
    cluster.run(0.5)
    assert (cluster.world.status, cluster.members) == ("paused", [])
    assert cluster.world.reason == "a-0 and a-1 died: agent of a was restarted; no workers remain"
    cluster.start("a-1", 2)
    for worker in ("a-0", "a-1"):
        cluster.register(worker, 2)
    cluster.run(2.0)
    assert (cluster.world.status, sorted(cluster.members)) == ("running", ["a-0", "a-1"])
    assert len(cluster.worlds) == 3


def inexact(cluster: FakeCluster) -> list[JobInexact]:
    return [event for _, event, _ in cluster.log if isinstance(event, JobInexact)]


def test_relaxed_numerics_admit_mismatched_worker_and_report_it_once() -> None:
    cluster = open_ring("a-0", numerics="relaxed")
    cluster.register("b-0", terms=msgspec.structs.replace(TERMS, numerics={"t": "2"}))
    cluster.register("c-0")
    cluster.until(lambda: {"b-0", "c-0"} <= set(cluster.members))
    cluster.run(3.0)
    (event,) = inexact(cluster)
    assert (event.worker, event.node, event.difference) == (
        "b-0",
        "b",
        "numerics.t differs: the job has 1, this worker has 2",
    )
    assert not cluster.refusals


def test_different_gpu_model_is_admitted_and_reported_when_kernels_are_nondeterministic() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=8, last_call=0.5)
    for worker, model in (("a-0", "A100"), ("b-0", "H100")):
        terms = msgspec.structs.replace(
            TERMS, numerics={"device_model": model}, deterministic_kernels=False
        )
        cluster.register(worker, terms=terms)
    cluster.run(2.0)
    assert cluster.members == ["a-0", "b-0"]
    (event,) = inexact(cluster)
    assert event.worker == "b-0"
    assert (
        event.difference == "numerics.device_model differs: the job has A100, this worker has H100"
    )
    assert not cluster.refusals


def test_incompatible_configuration_is_rejected_with_relaxed_numerics() -> None:
    cluster = open_ring("a-0", numerics="relaxed")
    cluster.register("b-0", terms=msgspec.structs.replace(TERMS, slots=3, numerics={"t": "2"}))
    cluster.run(2.0)
    assert cluster.members == ["a-0"]
    (rejection,) = cluster.refusals
    assert rejection.reason == "slots differs: the job has 8, this worker has 3"
    assert inexact(cluster) == []
