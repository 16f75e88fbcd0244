"""Tests for how the shards service assigns slots to active, syncing, leaving and spare workers."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.events import (
    CheckpointRestored,
    DrainRequested,
    JobFinished,
    JobSubmitted,
    RunConfiguration,
    ShardsPlanned,
    WorkerCaughtUp,
    WorkerLeaving,
)
from reknit.job.sampling.micro_batch_assignment import covers
from reknit.services.shards.decide import ShardsState
from support.services.history import member, random_history, registered, world
from support.services.reducer_harness import ReducerHarness

TERMS = RunConfiguration(slots=8, micro_batch=2, samples=100, epochs=2, seed=1)


def make_harness(*workers: str, slots: int = 8, run: str = "r1") -> ReducerHarness[ShardsState]:
    terms = RunConfiguration(slots=slots, micro_batch=2, samples=100, epochs=2, seed=1)
    log: ReducerHarness[ShardsState] = ReducerHarness(ShardsState.decide, ShardsState("j"))
    log.publish(JobSubmitted(run=run, script="t.py"), *(registered(w, terms, run) for w in workers))
    return log


def counts(plan: ShardsPlanned) -> dict[str, int]:
    return {r.worker: r.end - r.first for r in plan.ranges}


def plans(log: ReducerHarness[ShardsState]) -> list[ShardsPlanned]:
    return log.events(ShardsPlanned)


def caught_up(worker: str, incarnation: int = 1) -> WorkerCaughtUp:
    return WorkerCaughtUp(worker=worker, incarnation=incarnation, generation=1, step=1)


def test_first_plan_assigns_slots_to_active_workers_in_ring_order() -> None:
    log = make_harness("b", "a", "s")
    log.publish(world(1, member("b"), member("a"), member("s", role="spare")))
    (plan,) = plans(log)
    assert (plan.generation, plan.version, plan.slots) == (1, 1, 8)
    assert [(r.worker, r.first, r.end) for r in plan.ranges] == [("b", 0, 4), ("a", 4, 8)]
    assert "s is spare" in plan.reason


def test_plan_follows_membership_change_in_same_trace() -> None:
    log = make_harness("a")
    (out,) = log.publish(world(1, member("a")))
    assert out.trace == "t"
    assert out.expect_last == 0
    assert out.id.startswith("plan/j/1/1/")


def test_joining_worker_gets_no_slots_until_caught_up() -> None:
    log = make_harness("a", "b", "c")
    log.publish(world(1, member("a"), member("b")))
    log.publish(world(2, member("a"), member("b"), member("c"), added=("c",)))
    assert counts(plans(log)[-1]) == {"a": 4, "b": 4}
    assert "c is syncing" in plans(log)[-1].reason
    log.publish(caught_up("c"))
    plan = plans(log)[-1]
    assert (plan.generation, plan.version) == (2, 2)
    assert counts(plan) == {"a": 3, "b": 3, "c": 2}
    assert plan.reason.startswith("c caught up")


def test_synced_spare_gets_no_slots_until_promoted() -> None:
    log = make_harness("a", "b", "c")
    log.publish(
        world(0, member("a"), member("b")),
        world(1, member("a"), member("b"), member("c")),
        caught_up("c"),
    )
    log.publish(world(2, member("a"), member("b"), member("c", role="spare")))
    assert counts(plans(log)[-1]) == {"a": 4, "b": 4}
    assert "c is spare" in plans(log)[-1].reason
    log.publish(world(3, member("a"), member("c"), removed=("b",)))
    assert counts(plans(log)[-1]) == {"a": 4, "c": 4}


def test_joining_worker_stays_synced_across_membership_changes() -> None:
    log = make_harness("a", "b", "c", "d")
    log.publish(
        world(0, member("a"), member("b")),
        world(1, member("a"), member("b"), member("c")),
        caught_up("c"),
    )
    log.publish(
        world(2, member("a"), member("c"), removed=("b",)),
        world(3, member("a"), member("c"), member("d")),
    )
    assert counts(plans(log)[-1]) == {"a": 4, "c": 4}
    log.publish(caught_up("d"))
    assert counts(plans(log)[-1]) == {"a": 3, "c": 3, "d": 2}


@pytest.mark.parametrize("again", [1, 2])
def test_new_incarnation_must_catch_up_but_reconnected_worker_need_not(again: int) -> None:
    log = make_harness("a", "b", "c")
    log.publish(
        world(0, member("a"), member("b")),
        world(1, member("a"), member("b"), member("c")),
        caught_up("c"),
        registered("c", TERMS, incarnation=again),
    )
    log.publish(world(2, member("a"), member("b"), member("c", incarnation=again)))
    with_c = {"a": 3, "b": 3, "c": 2}
    assert counts(plans(log)[-1]) == (with_c if again == 1 else {"a": 4, "b": 4})
    log.publish(caught_up("c", incarnation=again))
    assert counts(plans(log)[-1]) == with_c


def test_evicted_worker_must_catch_up_again_with_same_incarnation() -> None:
    log = make_harness("a", "b", "c")
    log.publish(
        world(1, member("a"), member("b")),
        world(2, member("a"), removed=("b",)),
        registered("b", TERMS),
    )
    log.publish(world(3, member("a"), member("b")))
    assert counts(plans(log)[-1]) == {"a": 8}


def test_catch_up_from_unregistered_worker_or_different_run_is_ignored() -> None:
    log = make_harness("a", "b")
    log.publish(
        world(1, member("a"), member("b")),
        caught_up("x"),
        registered("y", TERMS, run="r0"),
        caught_up("y"),
    )
    log.publish(world(2, member("a"), member("b"), member("x"), member("y")))
    assert counts(plans(log)[-1]) == {"a": 4, "b": 4}


def test_synced_joining_worker_takes_over_when_all_members_are_lost() -> None:
    log = make_harness("a", "b", "c", "d")
    log.publish(
        world(0, member("a"), member("b")),
        world(1, member("a"), member("b"), member("c")),
        caught_up("c"),
    )
    log.publish(world(2, member("c"), status="paused"), world(3, member("c"), member("d")))
    assert counts(plans(log)[-1]) == {"c": 8}, "d must first sync from c"
    log.publish(caught_up("d"))
    assert counts(plans(log)[-1]) == {"c": 4, "d": 4}


def test_worker_that_restored_checkpoint_counts_as_synced() -> None:
    log = make_harness("a", "b", "c", "d")
    log.publish(world(1, member("a"), member("b")), caught_up("c"))
    log.publish(world(2, status="paused"), world(3, member("c"), member("d")))
    log.publish(CheckpointRestored(run="r1", checkpoint="k", step=4, worker="d", generation=3))
    assert counts(plans(log)[-1]) == {"c": 4, "d": 4}


def test_syncing_member_stays_unsynced_across_membership_changes() -> None:
    log = make_harness("a", "b", "c")
    log.publish(world(1, member("a"), member("b")), world(2, member("a"), member("b"), member("c")))
    log.publish(world(3, member("a"), member("c"), removed=("b",)))
    assert counts(plans(log)[-1]) == {"a": 8}
    log.publish(caught_up("c"))
    assert counts(plans(log)[-1]) == {"a": 4, "c": 4}


def test_restarted_worker_must_catch_up_despite_same_name() -> None:
    log = make_harness("a", "b")
    log.publish(world(1, member("a"), member("b")))
    log.publish(world(2, member("a"), member("b", incarnation=2)))
    assert counts(plans(log)[-1]) == {"a": 8}
    log.publish(caught_up("b", incarnation=1))  # This event is from the previous incarnation.
    assert counts(plans(log)[-1]) == {"a": 8}
    log.publish(caught_up("b", incarnation=2))
    assert counts(plans(log)[-1]) == {"a": 4, "b": 4}


def test_all_members_are_eligible_when_state_is_lost() -> None:
    log = make_harness("a", "b", "c", "d")
    log.publish(world(1, member("a"), member("b")), world(2, member("a"), member("c")))
    log.publish(world(3, member("c"), member("d"), removed=("a",)))  # c had not finished syncing.
    assert counts(plans(log)[-1]) == {"c": 4, "d": 4}


def test_paused_membership_has_no_plan_and_preserves_synced_workers() -> None:
    log = make_harness("a", "b", "c")
    log.publish(
        world(1, member("a"), member("b")),
        world(2, member("a"), status="paused", awaiting="1 node"),
    )
    assert len(plans(log)) == 1
    log.publish(world(3, member("a"), member("c")))
    assert counts(plans(log)[-1]) == {"a": 8}


def test_waiting_in_paused_membership_does_not_make_worker_synced() -> None:
    log = make_harness("a", "b")
    log.publish(world(1, member("a"), status="paused"), world(2, member("a"), member("b")))
    assert counts(plans(log)[-1]) == {"a": 4, "b": 4}


def test_empty_membership_is_valid() -> None:
    log = make_harness("a")
    log.publish(world(1, member("a")), world(2, status="paused"), world(3))
    log.tick(1)
    assert len(plans(log)) == 1
    log.publish(world(4, member("a", incarnation=2)))
    assert counts(plans(log)[-1]) == {"a": 8}


@pytest.mark.parametrize("how", ["worker", "node", "leaving", "listed"])
def test_slots_of_leaving_worker_are_reassigned(how: str) -> None:
    log = make_harness("n1-0", "n2-0")
    log.publish(world(1, member("n1-0"), member("n2-0")))
    if how == "listed":
        log.publish(world(2, member("n1-0"), member("n2-0"), leaving=("n2-0",)))
    else:
        event = {
            "worker": DrainRequested(target="n2-0"),
            "node": DrainRequested(target="n2"),
            "leaving": WorkerLeaving(worker="n2-0", incarnation=1, reason="SIGTERM"),
        }[how]
        log.publish(event)
    plan = plans(log)[-1]
    assert counts(plan) == {"n1-0": 8}
    assert "n2-0 is leaving" in plan.reason
    if how != "listed":
        assert (plan.generation, plan.version) == (1, 2)


def test_last_plan_is_kept_when_all_workers_are_leaving() -> None:
    log = make_harness("a", "b")
    log.publish(world(1, member("a"), member("b")))
    log.publish(WorkerLeaving(worker="a", incarnation=1))
    assert counts(plans(log)[-1]) == {"b": 8}
    log.publish(WorkerLeaving(worker="b", incarnation=1))
    log.tick(20)
    assert len(plans(log)) == 2
    # A membership of only leaving workers still needs a plan, because they compute until they exit.
    log.publish(world(2, member("a"), member("b"), leaving=("a", "b")))
    assert counts(plans(log)[-1]) == {"a": 4, "b": 4}
    assert "no active worker is eligible" in plans(log)[-1].reason


def test_drained_node_can_rejoin_under_same_name() -> None:
    log = make_harness("n1-0", "n2-0")
    log.publish(world(1, member("n1-0"), member("n2-0")), DrainRequested(target="n2"))
    log.publish(world(2, member("n1-0")), registered("n2-0", TERMS, incarnation=9))
    log.publish(world(3, member("n1-0"), member("n2-0", incarnation=9)), caught_up("n2-0", 9))
    assert counts(plans(log)[-1]) == {"n1-0": 4, "n2-0": 4}


def test_workers_without_slots_are_reported_as_spares() -> None:
    names = [f"w{i}" for i in range(5)]
    log = make_harness(*names, slots=2)
    log.publish(world(1, *(member(n) for n in names)))
    (plan,) = plans(log)
    assert counts(plan) == {"w0": 1, "w1": 1, "w2": 0, "w3": 0, "w4": 0}
    assert "3 workers have no slots: 5 workers, 2 slots; they are spares" in plan.reason


def test_promoted_spare_gets_slots_immediately() -> None:
    log = make_harness("a", "b", "s")
    log.publish(world(1, member("a"), member("b"), member("s", role="spare")))
    log.publish(world(2, member("a"), member("s"), removed=("b",)))
    assert counts(plans(log)[-1]) == {"a": 4, "s": 4}


def test_synced_spare_computes_when_all_active_workers_are_syncing() -> None:
    log = make_harness("a", "s", "c")
    log.publish(world(1, member("a"), member("s", role="spare")))
    log.publish(world(2, member("c"), member("s", role="spare")))
    assert counts(plans(log)[-1]) == {"s": 8}


def test_slot_count_comes_from_members_and_not_rejected_worker() -> None:
    log = make_harness()
    log.publish(
        registered("x", RunConfiguration(slots=3, micro_batch=1, samples=1, epochs=1, seed=0))
    )
    log.publish(registered("a", TERMS), world(1, member("a")))
    assert plans(log)[-1].slots == 8


def test_second_run_starts_with_fresh_plan() -> None:
    log = make_harness("a", "b")
    log.publish(world(1, member("a"), member("b")), WorkerLeaving(worker="b", incarnation=1))
    log.publish(JobFinished(run="r1", outcome="completed"))
    assert not log.tick(30)
    log.publish(
        JobSubmitted(run="r2", script="t.py"),
        registered("a", TERMS, "r2"),
        registered("b", TERMS, "r2"),
    )
    log.publish(world(2, member("a"), member("b"), run="r2"))
    assert counts(plans(log)[-1]) == {"a": 4, "b": 4}
    assert (plans(log)[-1].generation, plans(log)[-1].version) == (2, 1)


def test_planner_ignores_stale_generation() -> None:
    log = make_harness("a", "b")
    log.publish(world(2, member("a"), member("b")))
    before = len(plans(log))
    log.publish(world(1, member("a")))
    assert len(plans(log)) == before


def test_lost_plan_is_republished_with_same_id() -> None:
    log = make_harness("a")
    log.lose = True
    (first,) = log.publish(world(1, member("a")))
    assert not log.tick(1.5)
    (again,) = log.tick(1.0)
    assert (first.id, first.event) == (again.id, again.event)
    log.lose = False
    log.tick(2.5)
    assert len(plans(log)) == 1
    assert not log.tick(20)


def test_restarted_service_publishes_missing_plan() -> None:
    log = make_harness("a", "b")
    log.lose = True
    log.publish(world(1, member("a"), member("b")))
    log.lose = False
    log.restart(ShardsState("j"))
    log.tick(0.25)
    assert len(plans(log)) == 1
    log.restart(ShardsState("j"))
    assert not log.tick(30)


def test_only_one_plan_of_two_services_is_accepted() -> None:
    log = make_harness("a", "b")
    log.publish(world(1, member("a"), member("b")))
    other = log.replayed(ShardsState("j"))
    # Both services decide on the same log, and compare-and-set rejects the plan that is published
    # second.
    log.publish(WorkerLeaving(worker="b", incarnation=1))
    late = other.decide(_reducer_input(log, WorkerLeaving(worker="b", incarnation=1)))
    log._store(late.publications[0])
    assert [(p.generation, p.version) for p in plans(log)] == [(1, 1), (1, 2)]


def _reducer_input(log: ReducerHarness[ShardsState], event: object) -> object:
    from reknit.bus.reducer_types import ReducerInput

    return ReducerInput("j", event, log.now, seq=len(log.log), trace="t")


@given(seed=st.integers(0, 2**32))
def test_plans_cover_all_slots_and_replay_matches_in_random_histories(seed: int) -> None:
    rng = random.Random(seed)
    history = random_history(seed)
    log: ReducerHarness[ShardsState] = ReducerHarness(ShardsState.decide, ShardsState("j"))
    for event in history.events:
        log.publish(event)
        if rng.random() < 0.2:
            log.tick(0.5)
        if rng.random() < 0.05:
            log.restart(ShardsState("j"))
    for plan in plans(log):
        assert covers(plan.ranges, plan.slots)
        assert plan.slots == history.terms.slots
    numbers = [(p.generation, p.version) for p in plans(log)]
    assert numbers == sorted(set(numbers)), "plan versions must be unique and ordered"
    local = dict.fromkeys(["_checked_at", "_requested_at"])
    assert vars(log.replayed(ShardsState("j"))) | local == vars(log.state) | local
