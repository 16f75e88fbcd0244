"""Table-driven and property-based tests for the recovery handshake's decision and for slot
reassignment.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from reknit.worker.ring.collective.step_agreement import SlotPlan
from reknit.worker.ring.protocol.recovery_plan import HandshakeReport, plan_recovery
from reknit.worker.ring.protocol.slot_reassignment import reassign_slots
from reknit.worker.ring.protocol.verification import Diverged, Mismatch

from reknit.events import Range
from reknit.job.sampling import micro_batch_assignment
from reknit.worker.ring.collective import step_agreement
from reknit.worker.ring.protocol import recovery_plan


def ranges(text: str) -> tuple[Range, ...]:
    """Parse slot ranges such as `a:0-3 b:3-8`."""
    return tuple(
        Range(worker=w, first=int(f), end=int(e))
        for w, span in (part.split(":") for part in text.split())
        for f, e in (span.split("-"),)
    )


def entry(worker: str, held: int, **fields) -> HandshakeReport:
    values = {
        "role": "active",
        "up_to_date": True,
        "can_resend": True,
        "chain": 100 + held,
    } | fields
    return HandshakeReport(worker=worker, incarnation=1, last_result_step=held, **values)


@pytest.mark.parametrize(
    ("known", "ring", "spares", "reassigned", "orphans"),
    [
        ("a:0-4 b:4-8", "a b", "", "a:0-4 b:4-8", 0),
        # The extra slot goes to the left neighbor.
        ("a:0-3 b:3-6 c:6-8", "a c", "", "a:0-5 c:5-8", 3),
        ("a:0-3 b:3-6 c:6-8", "b c", "", "b:0-6 c:6-8", 3),  # The first worker died.
        ("a:0-3 b:3-6 c:6-8", "a b", "", "a:0-3 b:3-8", 2),  # The last worker died.
        ("a:0-2 b:2-4 c:4-6 d:6-8", "a d", "", "a:0-4 d:4-8", 4),  # Two neighbors died.
        ("a:0-2 b:2-4 c:4-6 d:6-8", "c", "", "c:0-8", 6),  # All but one died.
        # A spare takes the dead worker's position.
        ("a:0-3 b:3-6 c:6-8", "a s c", "s", "a:0-3 s:3-6 c:6-8", 3),
        # A spare at another position gets no slots.
        ("a:0-3 b:3-6 c:6-8", "a c s", "s", "a:0-5 c:5-8", 3),
        ("a:0-4 b:4-8", "s", "s", "s:0-8", 8),  # Only a spare is left.
        # A reordered ring is split again; b keeps its slots.
        ("a:0-3 b:3-6 c:6-8", "c b a", "", "c:0-3 b:3-6 a:6-8", 5),
    ],
)
def test_orphaned_slots_are_reassigned_to_neighbors(known, ring, spares, reassigned, orphans):
    assert reassign_slots(ranges(known), ring.split(), ring.split(), 8, spares.split()) == (
        ranges(reassigned),
        orphans,
    )


@given(st.integers(1, 40), st.integers(1, 10), st.data())
def test_reassignment_covers_all_slots_and_keeps_survivors_slots(slots, count, data):
    workers = [f"w{i}" for i in range(count)]
    known = tuple(r for r in micro_batch_assignment.split(slots, workers) if r.end > r.first)
    alive = data.draw(st.lists(st.sampled_from(workers), min_size=1, unique=True))
    ring = [w for w in workers if w in alive]
    reassigned, orphans = reassign_slots(known, ring, ring, slots)
    assert micro_batch_assignment.covers(reassigned, slots)
    assert [r.worker for r in reassigned] == [
        w for w in ring if w in {r.worker for r in reassigned}
    ]
    kept = {r.worker: r for r in known if r.worker in alive}
    for worker, r in kept.items():
        now = next(h for h in reassigned if h.worker == worker)
        assert now.first <= r.first <= r.end <= now.end, "a survivor lost a slot"
    assert orphans == slots - sum(r.end - r.first for r in kept.values())


def test_spares_without_a_slot_are_not_owners_when_all_owners_have_failed():
    ring = ["s", "t"]
    assert reassign_slots(ranges("a:0-1"), ring, ring, 1, ring) == (ranges("s:0-1"), 1)


def test_nothing_is_resent_when_all_workers_are_at_same_step():
    owners = ranges("a:0-4 b:4-8")
    d = plan_recovery(
        [entry("a", 6, owners=owners), entry("b", 6, owners=owners, computed=(4, 5))], 8, 3
    )
    assert (
        d.furthest_step,
        d.step,
        d.result_sender,
        d.result_receivers,
        d.owners,
        d.reassigned_slots,
        d.kept_slots,
    ) == (
        6,
        7,
        None,
        (),
        owners,
        0,
        2,
    )


def test_latest_result_is_resent_to_worker_that_lacks_it():
    owners = ranges("a:0-4 b:4-8")
    d = plan_recovery([entry("a", 6, owners=owners), entry("b", 5, owners=ranges("a:0-8"))], 8, 3)
    assert (d.furthest_step, d.result_sender, d.result_receivers, d.owners) == (
        6,
        "a",
        ("b",),
        owners,
    )


def test_state_is_synced_when_latest_result_is_no_longer_held():
    owners = ranges("a:0-4 b:4-8")
    d = plan_recovery([entry("a", 6, owners=owners, can_resend=False), entry("b", 5)], 8, 3)
    assert (d.result_sender, d.result_receivers, d.syncing, d.up_to_date) == (
        None,
        (),
        (("b", "a"),),
        {"a"},
    )


def test_worker_two_results_behind_resyncs():
    owners = ranges("a:0-8")
    d = plan_recovery([entry("a", 6, owners=owners), entry("b", 4)], 8, 3)
    assert (d.result_sender, d.result_receivers, d.syncing, d.up_to_date) == (
        None,
        (),
        (("b", "a"),),
        {"a"},
    )


def test_dead_workers_slots_go_to_neighbors():
    owners = ranges("a:0-3 x:3-6 b:6-8")
    d = plan_recovery(
        [entry("a", 6, owners=owners, computed=(0, 1)), entry("b", 6, owners=owners)], 8, 3
    )
    assert (d.owners, d.reassigned_slots, d.kept_slots) == (ranges("a:0-5 b:5-8"), 3, 2)
    assert "3 slots are recomputed" in d.description


def test_joining_worker_syncs_from_holder_of_latest_result():
    owners = ranges("a:0-4 b:4-8")
    joining = entry("c", -1, up_to_date=False)
    d = plan_recovery([entry("a", 5, owners=()), entry("b", 6, owners=owners), joining], 8, 3)
    assert d.syncing == (("c", "b"),)
    assert d.up_to_date == {"a", "b"}
    assert d.owners == owners


def test_joining_workers_are_spread_over_sources():
    owners = ranges("a:0-4 b:4-8")
    joining_workers = [entry(n, -1, up_to_date=False) for n in ("c", "d")]
    d = plan_recovery(
        [entry("a", 6, owners=owners), entry("b", 6, owners=owners), *joining_workers], 8, 3
    )
    assert {donor for _, donor in d.syncing} == {"a", "b"}


def test_cold_start_prefers_memory_then_checkpoint_then_the_first():
    cold = {"up_to_date": False}
    assert plan_recovery([entry("a", -1, **cold), entry("b", -1, **cold)], 8, 1).leader == "a"
    assert (
        plan_recovery([entry("a", -1, **cold), entry("b", -1, restorable=40, **cold)], 8, 1).leader
        == "b"
    )
    assert (
        plan_recovery(
            [entry("a", -1, restorable=40, **cold), entry("b", 50, last_step_in_memory=50, **cold)],
            8,
            1,
        ).leader
        == "b"
    )
    assert (
        plan_recovery(
            [entry("a", -1, restorable=60, **cold), entry("b", 50, last_step_in_memory=50, **cold)],
            8,
            1,
        ).leader
        == "a"
    )


def test_equal_initial_states_need_no_transfer():
    d = plan_recovery(
        [entry("a", -1, initial_digest=7), entry("b", -1, initial_digest=7, up_to_date=False),
         entry("c", -1, initial_digest=8, up_to_date=False)], 8, 1,
    )  # fmt: skip
    assert d.up_to_date == {"a", "b"}
    assert d.syncing == (("c", "a"),) or d.syncing == (("c", "b"),)
    assert {r.worker for r in d.owners} == {"a", "b", "c"}


def test_spares_and_leaving_workers_get_no_initial_slots():
    d = plan_recovery(
        [entry("a", -1), entry("b", -1, role="spare"), entry("c", -1, leaving=True)], 8, 1
    )
    assert d.owners == ranges("a:0-8")


def test_plan_of_current_generation_is_used_for_unstarted_step():
    plan = SlotPlan(4, 1, ranges("a:0-6 b:6-8"))
    assert plan_recovery([entry("a", -1, plan=plan), entry("b", -1)], 8, 4).owners == plan.ranges
    assert plan_recovery([entry("a", -1, plan=plan), entry("b", -1)], 8, 5).owners == ranges(
        "a:0-4 b:4-8"
    )


def test_differing_results_without_majority_raise():
    with pytest.raises(Diverged, match="a 0000000000000001, b 0000000000000002"):
        plan_recovery([entry("a", 6, chain=1), entry("b", 6, chain=2)], 8, 3)


def test_minority_resyncs_from_majority():
    owners = ranges("a:0-3 b:3-6 c:6-8")
    d = plan_recovery(
        [entry(n, 6, owners=owners, chain=c) for n, c in (("a", 2), ("b", 1), ("c", 2))], 8, 3
    )
    assert ([w.worker for w in d.diverged], d.up_to_date) == (["b"], {"a", "c"})
    assert "b had a different result than the majority in step 6 and resyncs" in d.description
    assert dict(d.syncing)["b"] in {"a", "c"}
    assert d.owners == ranges("a:0-5 c:5-8")


def test_slots_computed_with_diverged_weights_are_reassigned():
    owners = ranges("a:0-3 b:3-6 c:6-8")
    d = plan_recovery(
        [entry(n, 6, owners=owners, weights_digest=w, computed=c)
         for n, w, c in (("a", 2, (0, 1, 2)), ("b", 1, (3, 4, 5)), ("c", 2, (6, 7)))], 8, 3,
    )  # fmt: skip
    assert (d.diverged, d.up_to_date) == ((Mismatch("b", "weights", 1, 2, "majority"),), {"a", "c"})
    assert (d.step, d.owners, d.reassigned_slots, d.kept_slots) == (7, ranges("a:0-5 c:5-8"), 3, 5)
    assert dict(d.syncing)["b"] in {"a", "c"}
    assert "b had different weights than the majority in step 7 and resyncs" in d.description


def test_missing_digest_is_requested_before_any_decision():
    owners = ranges("a:0-4 b:4-8")
    entries = [
        entry("a", 6, owners=owners, weights_digest=1),
        entry("b", 6, owners=owners, weights_digest=2),
        entry("c", 6),
    ]
    d = plan_recovery(entries, 8, 3)
    assert d == recovery_plan.UndecidedVote(step=7, missing_voters=("c",))
    decided = plan_recovery([*entries[:2], entry("c", 6, weights_digest=2)], 8, 3)
    assert [w.worker for w in decided.diverged] == ["a"]
    assert decided.owners == ranges("b:0-8")


def test_differing_weights_without_majority_raise():
    owners = ranges("a:0-4 b:4-8")
    with pytest.raises(Diverged, match=r"different weights in step 7, .*no majority"):
        plan_recovery(
            [
                entry("a", 6, owners=owners, weights_digest=1),
                entry("b", 6, owners=owners, weights_digest=2),
            ],
            8,
            3,
        )


def test_weights_of_different_steps_are_not_compared():
    owners = ranges("a:0-4 b:4-8")
    d = plan_recovery(
        [entry("a", 6, owners=owners, weights_digest=1), entry("b", 5, weights_digest=2)], 8, 3
    )
    assert (d.diverged, d.result_receivers) == ((), ("b",))


def test_no_digest_is_requested_when_results_already_identify_diverged_worker():
    owners = ranges("a:0-3 b:3-6 c:6-8")
    entries = [
        entry(n, 6, owners=owners, chain=c, weights_digest=w)
        for n, c, w in (("a", 2, 5), ("b", 1, 6), ("c", 2, 0))
    ]
    d = plan_recovery(entries, 8, 3)
    assert [(w.worker, w.what) for w in d.diverged] == [("b", "result")]
    assert isinstance(d, recovery_plan.RecoveryPlan)


def test_final_states_diverge_only_against_majority():
    three = [
        entry(n, 6, weights_digest=1, optimizer_digest=s, finished=True)
        for n, s in (("a", 8), ("b", 9), ("c", 8))
    ]
    assert [(w.worker, w.what) for w in plan_recovery(three, 8, 3).diverged] == [("b", "state")]
    assert plan_recovery(three[:2], 8, 3).diverged == ()
    assert recovery_plan.final_states_agree([(1, 8), (1, 9)])
    assert not recovery_plan.final_states_agree([(1, 8), (1, 9), (1, 8)])
    assert not recovery_plan.final_states_agree([(1, 8), (2, 8)])


def test_differing_states_without_majority_raise_mid_run():
    """Otherwise a checkpoint could be written from unverified state."""
    two = [entry(n, 6, weights_digest=1, optimizer_digest=s) for n, s in (("a", 8), ("b", 9))]
    with pytest.raises(Diverged, match="different states in step 7"):
        plan_recovery(two, 8, 3)


digests = st.integers(0, 2)


@given(
    st.lists(
        st.tuples(st.integers(4, 6), st.booleans(), digests, digests, st.booleans()),
        min_size=1,
        max_size=6,
    )
)
def test_diverged_workers_get_no_slots_and_sync_from_healthy_ones(members):
    owners = tuple(
        r
        for r in micro_batch_assignment.split(8, [f"w{i}" for i in range(len(members))])
        if r.end > r.first
    )
    entries = [
        entry(f"w{i}", held, up_to_date=current, owners=owners if held == 6 else (),
              chain=100 * held + chain, weights_digest=weights, verified=verified)
        for i, (held, current, chain, weights, verified) in enumerate(members)
    ]  # fmt: skip
    try:
        d = plan_recovery(entries, 8, 3)
    except Diverged:
        return
    if not isinstance(d, recovery_plan.RecoveryPlan):
        return
    wrong = {w.worker for w in d.diverged}
    assert not wrong & d.up_to_date
    assert not wrong & {donor for _, donor in d.syncing}
    assert wrong <= dict(d.syncing).keys()
    furthest = [
        e for e in entries if e.worker in d.up_to_date and e.last_result_step == d.furthest_step
    ]
    assert len({e.chain for e in furthest}) <= 1
    assert len({e.weights_digest for e in furthest if e.weights_digest}) <= 1
    assert micro_batch_assignment.covers(d.owners, 8)
    if any(e.owners for e in furthest):
        assert not wrong & {r.worker for r in d.owners}


def test_report_round_trips_through_msgpack():
    plan = SlotPlan(4, 1, ranges("a:0-6 b:6-8"))
    e = entry("a", 6, owners=ranges("a:0-8"), computed=(1, 2), plan=plan, initial_digest=2**63 + 1)
    from reknit._utils import msgpack_codec

    assert msgpack_codec.decode(msgpack_codec.encode(e), recovery_plan.HandshakeReport) == e


@given(st.lists(st.sampled_from("abcdef"), unique=True, min_size=1, max_size=6), st.data())
def test_settle_assigns_no_slots_to_leaving_workers(ring, data):
    slots = data.draw(st.integers(1, 12))
    owners = tuple(r for r in micro_batch_assignment.split(slots, ring) if r.end > r.first)
    leaving = frozenset(data.draw(st.lists(st.sampled_from(ring), unique=True)))
    decision = step_agreement.decide(
        step_agreement.StepRequests(leaving=leaving),
        owners,
        slots,
        generation=1,
        ring=ring,
        up_to_date_workers=frozenset(ring),
    )
    if decision.stop:
        assert leaving >= set(ring)
    else:
        assert micro_batch_assignment.covers(decision.owners, slots)
        assert not leaving & {r.worker for r in decision.owners}


def test_settle_ignores_invalid_plans():
    owners = ranges("a:0-4 b:4-8")
    args = {"generation": 3, "ring": ["a", "b", "c"], "up_to_date_workers": {"a", "b"}}
    good = SlotPlan(3, 2, ranges("a:0-2 b:2-5 c:5-8"))
    assert (
        step_agreement.decide(step_agreement.StepRequests(plan=good), owners, 8, **args).owners
        == good.ranges
    )
    for bad in (
        SlotPlan(2, 9, good.ranges),
        SlotPlan(3, 2, ranges("a:0-2 b:2-5")),
        SlotPlan(3, 2, ranges("a:0-2 x:2-8")),
        SlotPlan(3, 2, ranges("b:0-4 a:4-8")),
    ):
        assert (
            step_agreement.decide(step_agreement.StepRequests(plan=bad), owners, 8, **args).owners
            == owners
        )


SAVE_STATUSES = st.builds(
    step_agreement.SaveStatus,
    taken=st.integers(0, 2),
    saved=st.integers(0, 2),
    is_due=st.booleans(),
)


@given(st.integers(-1, 9), st.integers(-1, 9), SAVE_STATUSES, SAVE_STATUSES)
def test_merge_is_commutative(l1, l2, c1, c2):
    a = step_agreement.StepRequests(SlotPlan(1, 1, ()), frozenset("p"), c1, l1)
    b = step_agreement.StepRequests(SlotPlan(1, 2, ()), frozenset("q"), c2, l2)
    assert step_agreement.merge(a, b) == step_agreement.merge(b, a)
    assert step_agreement.merge(a, b).plan == b.plan


def test_control_messages_round_trip_and_garbage_is_rejected():
    from reknit._utils.errors import WireError

    w = step_agreement.StepRequests(
        SlotPlan(1, 1, ranges("a:0-8")), frozenset("ab"), step_agreement.SaveStatus(4, 2), 7
    )
    s = step_agreement.StepDecision(
        ranges("a:0-8"), frozenset("b"), checkpoint=True, ledger_stored=7
    )
    assert step_agreement.decode(step_agreement.encode(w)) == w
    assert step_agreement.decode(step_agreement.encode(s)) == s
    for garbage in (b"", b"\xc1", b"\x93\x01\x02\x03", step_agreement.encode(w)[:-1]):
        with pytest.raises(WireError):
            step_agreement.decode(garbage)
