"""What a step agrees on besides its gradient: merging is order-free, means are in slot order, bytes go both ways."""

from __future__ import annotations

import math
import random

import msgspec
import pytest

from reknit.events import Range
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import WireError
from reknit.worker.collective import step_agreement
from reknit.worker.collective.means import ordered_means
from reknit.worker.collective.step_agreement import Plan, Settled, SlotNote, StepRequests

RING = ("w0", "w1", "w2")
OWNERS = (Range(worker="w0", first=0, end=3), Range(worker="w1", first=3, end=6), Range(worker="w2", first=6, end=8))


def settle(wishes: StepRequests, generation: int = 4) -> Settled:
    return step_agreement.settle(wishes, OWNERS, 8, generation=generation, ring=RING, current=RING)


def test_means_are_the_same_bits_for_every_split_and_order_of_merging() -> None:
    rng = random.Random(3)
    notes = [SlotNote(s, {"loss": (rng.uniform(-1e3, 1e-3), 32.0), "hits": (float(s), 32.0)}) for s in range(8)]
    total = weight = 0.0
    for note in notes:
        total, weight = total + note.metrics["loss"][0], weight + note.metrics["loss"][1]
    for _ in range(50):
        shuffled = rng.sample(notes, 8)
        parts = [StepRequests(notes=tuple(sorted(shuffled[i::3], key=lambda n: n.slot))) for i in range(3)]
        merged = step_agreement.merge(step_agreement.merge(parts[2], parts[0]), parts[1])
        assert settle(merged).metrics == {"hits": 28.0 / 256.0, "loss": total / weight}


def test_a_metric_counts_where_it_was_given() -> None:
    notes = (SlotNote(0, {"a": (2.0, 1.0)}), SlotNote(1, {"b": (3.0, 2.0)}), SlotNote(2, {"c": (0.0, 0.0)}))
    means = ordered_means(note.metrics for note in notes)
    assert (means["a"], means["b"]) == (2.0, 1.5)
    assert math.isnan(means["c"])


def test_slots_that_are_not_finite_are_named() -> None:
    merged = step_agreement.merge(
        StepRequests(notes=(SlotNote(5, nonfinite=(9, 8)),)), StepRequests(notes=(SlotNote(1),))
    )
    assert settle(merged).nonfinite == ((5, (9, 8)),)


@pytest.mark.parametrize(
    ("heard", "generation", "switch"),
    [((5, 5), 4, 5), ((5, 0), 4, 0), ((5, 6), 4, 5), ((4, 4), 4, 0), ((0, 0), 4, 0)],
)
def test_the_ring_switches_to_a_planned_world_that_all_actives_heard_of(
    heard: tuple[int, int], generation: int, switch: int
) -> None:
    merged = step_agreement.merge(StepRequests(switch=heard[0]), StepRequests(switch=heard[1]))
    assert settle(merged, generation).switch == switch


def test_a_run_that_stops_does_not_switch() -> None:
    wishes = StepRequests(leaving=frozenset(RING), switch=9)
    settled = settle(wishes)
    assert settled.stop
    assert settled.switch == 0


def test_the_last_who_have_the_state_stay_while_somebody_learns_outside() -> None:
    all_leave = step_agreement.merge(StepRequests(leaving=frozenset(RING)), StepRequests(fed=True, switch=0))
    settled = settle(all_leave)
    assert (settled.stop, settled.owners, settled.leaving) == (False, OWNERS, frozenset())
    some = settle(step_agreement.merge(StepRequests(leaving=frozenset({"w1"})), StepRequests(fed=True)))
    assert (some.leaving, [r.worker for r in some.owners]) == ({"w1"}, ["w0", "w2"]), "others stay"
    assert settle(step_agreement.merge(all_leave, StepRequests(switch=9, fed=True))).switch == 0


def test_the_last_who_have_the_state_stay_while_somebody_learns_in_the_ring() -> None:
    def settled(*leaving: str) -> Settled:
        wishes = StepRequests(leaving=frozenset(leaving))
        return step_agreement.settle(wishes, OWNERS[:2], 6, generation=4, ring=RING, current=RING[:2])

    assert (settled("w0", "w1").stop, settled("w0", "w1").owners) == (False, OWNERS[:2])
    assert settled("w0", "w1", "w2").stop, "the learner leaves too: nobody is waited for"
    assert not settled("w0").stop


@pytest.mark.parametrize("who", [0, 1])
def test_a_job_that_is_to_stop_waits_for_nobody_who_learns(who: int) -> None:
    asked = [StepRequests(leaving=frozenset(RING[:2]), fed=True), StepRequests(stopping=True)]
    settled = step_agreement.settle(
        step_agreement.merge(asked[who], asked[1 - who]), OWNERS[:2], 6, generation=4, ring=RING, current=RING[:2]
    )
    assert settled.stop


def test_a_job_that_is_to_stop_does_not_go_on_with_its_spares() -> None:
    leaving = StepRequests(leaving=frozenset(RING[:2]), checkpoint="last")
    ring = ("w0", "w1", "spare")
    goes_on = step_agreement.settle(leaving, OWNERS[:2], 6, generation=4, ring=ring, current=ring)
    assert (goes_on.stop, [r.worker for r in goes_on.owners]) == (False, ["spare"])
    stopping = step_agreement.merge(leaving, StepRequests(stopping=True))
    stops = step_agreement.settle(stopping, OWNERS[:2], 6, generation=4, ring=ring, current=ring)
    assert (stops.stop, stops.owners, stops.checkpoint) == (True, (), "last")
    one = msgspec.structs.replace(stopping, leaving=frozenset({"w0"}))
    not_yet = step_agreement.settle(one, OWNERS[:2], 6, generation=4, ring=ring, current=ring)
    assert (not_yet.stop, not_yet.checkpoint) == (False, ""), "it waits for the last step"


def test_the_last_who_leave_wait_for_a_last_checkpoint_to_be_asked_for() -> None:
    ring = ("w0", "w1")
    both = step_agreement.merge(
        StepRequests(leaving=frozenset({"w0"}), unsaved=True), StepRequests(leaving=frozenset({"w1"}))
    )
    assert both == step_agreement.merge(
        StepRequests(leaving=frozenset({"w1"})), StepRequests(leaving=frozenset({"w0"}), unsaved=True)
    )

    def settled(wishes: StepRequests) -> Settled:
        return step_agreement.settle(wishes, OWNERS[:2], 6, generation=4, ring=ring, current=ring)

    waits = settled(both)
    assert (waits.stop, waits.owners, waits.leaving) == (False, OWNERS[:2], frozenset())
    asked = settled(msgspec.structs.replace(both, checkpoint="last"))
    assert (asked.stop, asked.owners, asked.checkpoint) == (True, (), "last")
    assert settled(msgspec.structs.replace(both, unsaved=False)).stop, "nobody waits for ever"
    one = settled(StepRequests(leaving=frozenset({"w0"}), unsaved=True))
    assert (one.leaving, [r.worker for r in one.owners]) == (frozenset({"w0"}), ["w1"]), "whoever is not the last goes"


@pytest.mark.parametrize(
    "piece",
    [
        StepRequests(),
        StepRequests(
            plan=Plan(3, 2, OWNERS),
            leaving=frozenset({"w1"}),
            checkpoint="c-7",
            ledger=12,
            chain=2**64 - 1,
            weights=2**63,
            notes=(SlotNote(0, {"loss": (float("nan"), 32.0)}, (1, 2)), SlotNote(4)),
            switch=8,
            fed=True,
            stopping=True,
            unsaved=True,
        ),
        Settled(owners=OWNERS),
        Settled((), frozenset({"w0"}), "c", 1, True, 5, 6, 7, {"loss": math.inf}, ((3, (1, 2)), (4, ()))),
    ],
)
def test_bytes_go_both_ways(piece: StepRequests | Settled) -> None:
    again = step_agreement.decode(step_agreement.encode(piece))
    assert repr(again) == repr(piece)


@pytest.mark.parametrize("plain", [[], ["wishes"], ["settled", 1], ["wishes", 1, 2, 3, 4, 5, 6, 7, 8, 9, 10], ["x"]])
def test_other_bytes_are_refused(plain: list[object]) -> None:
    with pytest.raises(WireError):
        step_agreement.decode(msgpack_codec.pack(plain))


def test_in_the_middle_of_an_optimizers_step_nothing_is_saved_and_nobody_stops() -> None:
    """Its gradient so far is in no weights yet; one of several workers may leave all the same."""
    inner = StepRequests(notes=(SlotNote(3, goes_on=True),))
    all_leave = step_agreement.merge(StepRequests(leaving=frozenset(RING), stopping=True, checkpoint="last"), inner)
    settled = settle(all_leave)
    assert (settled.goes_on, settled.stop, settled.checkpoint, settled.owners) == (True, False, "", OWNERS)
    assert settled.leaving == frozenset()
    one = settle(step_agreement.merge(StepRequests(leaving=frozenset({"w1"}), checkpoint="c"), inner))
    assert (one.leaving, one.checkpoint) == ({"w1"}, "")
    last = settle(msgspec.structs.replace(all_leave, notes=(SlotNote(3),)))
    assert (last.goes_on, last.stop, last.checkpoint) == (False, True, "last")
