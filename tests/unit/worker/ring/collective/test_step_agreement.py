"""Tests for the per-step agreement on metrics and requests: merging, decisions and
serialization.
"""

from __future__ import annotations

import math
import random

import msgspec
import pytest
from reknit.worker.ring.collective.means import ordered_means
from reknit.worker.ring.collective.step_agreement import (
    SaveStatus,
    SlotNote,
    SlotPlan,
    StepDecision,
    StepRequests,
)

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit.events import Range
from reknit.worker.ring.collective import step_agreement

RING = ("w0", "w1", "w2")
OWNERS = (
    Range(worker="w0", first=0, end=3),
    Range(worker="w1", first=3, end=6),
    Range(worker="w2", first=6, end=8),
)


def decide(requests: StepRequests, generation: int = 4) -> StepDecision:
    return step_agreement.decide(
        requests, OWNERS, 8, generation=generation, ring=RING, up_to_date_workers=RING
    )


def test_metric_means_are_identical_for_any_split_and_merge_order() -> None:
    rng = random.Random(3)
    notes = [
        SlotNote(s, {"loss": (rng.uniform(-1e3, 1e-3), 32.0), "hits": (float(s), 32.0)})
        for s in range(8)
    ]
    total = weight = 0.0
    for note in notes:
        total, weight = total + note.metrics["loss"][0], weight + note.metrics["loss"][1]
    for _ in range(50):
        shuffled = rng.sample(notes, 8)
        parts = [
            StepRequests(notes=tuple(sorted(shuffled[i::3], key=lambda n: n.slot)))
            for i in range(3)
        ]
        merged = step_agreement.merge(step_agreement.merge(parts[2], parts[0]), parts[1])
        assert decide(merged).metrics == {"hits": 28.0 / 256.0, "loss": total / weight}


def test_metric_is_averaged_over_slots_that_report_it() -> None:
    notes = (
        SlotNote(0, {"a": (2.0, 1.0)}),
        SlotNote(1, {"b": (3.0, 2.0)}),
        SlotNote(2, {"c": (0.0, 0.0)}),
    )
    means = ordered_means(note.metrics for note in notes)
    assert (means["a"], means["b"]) == (2.0, 1.5)
    assert math.isnan(means["c"])


def test_nonfinite_slots_are_reported() -> None:
    merged = step_agreement.merge(
        StepRequests(notes=(SlotNote(5, nonfinite=(9, 8)),)), StepRequests(notes=(SlotNote(1),))
    )
    assert decide(merged).nonfinite == ((5, (9, 8)),)


@pytest.mark.parametrize(
    ("known", "generation", "switch"),
    [((5, 5), 4, 5), ((5, 0), 4, 0), ((5, 6), 4, 5), ((4, 4), 4, 0), ((0, 0), 4, 0)],
)
def test_ring_switches_to_generation_known_to_all_active_workers(
    known: tuple[int, int], generation: int, switch: int
) -> None:
    merged = step_agreement.merge(
        StepRequests(switch_generation=known[0]), StepRequests(switch_generation=known[1])
    )
    assert decide(merged, generation).switch_generation == switch


def test_stopping_run_does_not_switch_generation() -> None:
    requests = StepRequests(leaving=frozenset(RING), switch_generation=9)
    decision = decide(requests)
    assert decision.stop
    assert decision.switch_generation == 0


def test_last_workers_with_state_stay_while_worker_catches_up() -> None:
    all_leave = step_agreement.merge(
        StepRequests(leaving=frozenset(RING)),
        StepRequests(has_joining_worker=True, switch_generation=0),
    )
    decision = decide(all_leave)
    assert (decision.stop, decision.owners, decision.leaving) == (False, OWNERS, frozenset())
    some = decide(
        step_agreement.merge(
            StepRequests(leaving=frozenset({"w1"})), StepRequests(has_joining_worker=True)
        )
    )
    assert (some.leaving, [r.worker for r in some.owners]) == ({"w1"}, ["w0", "w2"]), (
        "a worker may leave if others stay"
    )
    assert (
        decide(
            step_agreement.merge(
                all_leave, StepRequests(switch_generation=9, has_joining_worker=True)
            )
        ).switch_generation
        == 0
    )


def test_last_workers_with_state_stay_while_member_syncs() -> None:
    def decision(*leaving: str) -> StepDecision:
        requests = StepRequests(leaving=frozenset(leaving))
        return step_agreement.decide(
            requests, OWNERS[:2], 6, generation=4, ring=RING, up_to_date_workers=RING[:2]
        )

    assert (decision("w0", "w1").stop, decision("w0", "w1").owners) == (False, OWNERS[:2])
    assert decision("w0", "w1", "w2").stop, "the run must stop if the syncing worker leaves too"
    assert not decision("w0").stop


@pytest.mark.parametrize("who", [0, 1])
def test_stopping_job_does_not_wait_for_syncing_workers(who: int) -> None:
    requested = [
        StepRequests(leaving=frozenset(RING[:2]), has_joining_worker=True),
        StepRequests(stopping=True),
    ]
    decision = step_agreement.decide(
        step_agreement.merge(requested[who], requested[1 - who]),
        OWNERS[:2],
        6,
        generation=4,
        ring=RING,
        up_to_date_workers=RING[:2],
    )
    assert decision.stop


def test_stopping_job_does_not_continue_on_spares() -> None:
    leaving = StepRequests(leaving=frozenset(RING[:2]), saving=SaveStatus(is_due=True))
    ring = ("w0", "w1", "spare")
    accumulates = step_agreement.decide(
        leaving, OWNERS[:2], 6, generation=4, ring=ring, up_to_date_workers=ring
    )
    assert (accumulates.stop, [r.worker for r in accumulates.owners]) == (False, ["spare"])
    stopping = step_agreement.merge(leaving, StepRequests(stopping=True))
    stops = step_agreement.decide(
        stopping, OWNERS[:2], 6, generation=4, ring=ring, up_to_date_workers=ring
    )
    assert (stops.stop, stops.owners, stops.checkpoint) == (True, (), False)
    one = msgspec.structs.replace(stopping, leaving=frozenset({"w0"}))
    not_yet = step_agreement.decide(
        one, OWNERS[:2], 6, generation=4, ring=ring, up_to_date_workers=ring
    )
    assert (not_yet.stop, not_yet.checkpoint) == (False, False), (
        "the checkpoint must wait for the last step"
    )


@pytest.mark.parametrize(
    "piece",
    [
        StepRequests(),
        StepRequests(
            plan=SlotPlan(3, 2, OWNERS),
            leaving=frozenset({"w1"}),
            saving=SaveStatus(is_due=True),
            ledger_stored=12,
            chain=2**64 - 1,
            weights_digest=2**63,
            notes=(SlotNote(0, {"loss": (float("nan"), 32.0)}, (1, 2)), SlotNote(4)),
            switch_generation=8,
            has_joining_worker=True,
            stopping=True,
        ),
        StepDecision(owners=OWNERS),
        StepDecision(
            (),
            frozenset({"w0"}),
            True,
            SaveStatus(4, 2),
            1,
            True,
            5,
            6,
            7,
            {"loss": math.inf},
            ((3, (1, 2)), (4, ())),
        ),
    ],
)
def test_control_message_round_trips(piece: StepRequests | StepDecision) -> None:
    again = step_agreement.decode(step_agreement.encode(piece))
    assert repr(again) == repr(piece)


@pytest.mark.parametrize(
    "plain", [[], ["wishes"], ["settled", 1], ["wishes", 1, 2, 3, 4, 5, 6, 7, 8, 9, 10], ["x"]]
)
def test_malformed_control_message_is_rejected(plain: list[object]) -> None:
    with pytest.raises(WireError):
        step_agreement.decode(msgpack_codec.pack(plain))


def test_no_checkpoint_or_stop_during_gradient_accumulation() -> None:
    """The accumulated gradient is not in the weights yet. Individual workers may still leave."""
    inner = StepRequests(notes=(SlotNote(3, accumulates=True),))
    all_leave = step_agreement.merge(
        StepRequests(leaving=frozenset(RING), stopping=True, saving=SaveStatus(is_due=True)), inner
    )
    decision = decide(all_leave)
    assert (decision.accumulates, decision.stop, decision.checkpoint, decision.owners) == (
        True,
        False,
        False,
        OWNERS,
    )
    assert decision.leaving == frozenset()
    one = decide(
        step_agreement.merge(
            StepRequests(leaving=frozenset({"w1"}), saving=SaveStatus(is_due=True)), inner
        )
    )
    assert (one.leaving, one.checkpoint) == ({"w1"}, False)
    last = decide(msgspec.structs.replace(all_leave, notes=(SlotNote(3),)))
    assert (last.accumulates, last.stop, last.checkpoint) == (False, True, False)
