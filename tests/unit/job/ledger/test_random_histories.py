"""Property tests: the sample ledger accepts random valid histories and detects faults injected into
them.
"""

from __future__ import annotations

import random
from collections.abc import Callable

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reknit.events import CheckpointRestored, Event, Range, StepsCommitted
from support.services.history import History, random_history
from support.services.ledger_records import TERMS, baseline_events, read_with, verify

EXAMPLES = settings().max_examples * 3 // 2


@pytest.mark.parametrize("seed", range(EXAMPLES))
def test_valid_history_is_accepted(seed: int) -> None:
    history = random_history(seed)
    proof = verify(history.events)
    assert proof.ok, f"seed {seed}\n{proof.text()}"
    assert proof.steps == history.schedule.steps
    assert proof.samples == history.terms.samples * history.terms.epochs
    assert all(e.is_exactly_once for e in proof.epochs)


@given(seed=st.integers(0, 2**32), cut=st.floats(0, 1))
@settings(max_examples=EXAMPLES)
def test_prefix_of_valid_history_has_no_conflicts(seed: int, cut: float) -> None:
    events = random_history(seed).events
    proof = verify(events[: int(len(events) * cut)])
    # A record may still be in flight, so missing steps are the only acceptable problem.
    assert all(problem.startswith("no record of step") for problem in proof.problems), proof.text()


@given(seed=st.integers(0, 2**32), data=st.data())
@settings(max_examples=EXAMPLES)
def test_injected_fault_is_detected(seed: int, data: st.DataObject) -> None:
    events = random_history(seed).events
    original = verify(events)
    candidates = [
        i
        for i, e in enumerate(events)
        if isinstance(e, StepsCommitted) and _is_only_record(events, i)
    ]
    if not candidates:
        return
    at = data.draw(st.sampled_from(candidates))
    name = data.draw(st.sampled_from(sorted(FAULTS)))
    faulty = FAULTS[name](events, at)
    if faulty is not None:
        proof = verify(faulty)
        assert original.ok
        assert not proof.ok, f"{name} at {at}"


@given(seed=st.integers(0, 2**32), recent=st.integers(1, 4), data=st.data())
@settings(max_examples=EXAMPLES)
def test_evicting_old_steps_does_not_change_result(
    seed: int, recent: int, data: st.DataObject
) -> None:
    events = random_history(seed).events
    records = [i for i, e in enumerate(events) if isinstance(e, StepsCommitted)]
    name = data.draw(st.sampled_from(["", *sorted(FAULTS)]))
    if name and records:
        events = FAULTS[name](events, data.draw(st.sampled_from(records))) or events
    if records and data.draw(st.booleans()):  # A long-suspended worker publishes an old record.
        events = [*events, events[data.draw(st.sampled_from(records))]]
    assert read_with(recent, events)[0] == verify(events)


def test_conflict_at_end_of_merged_steps_names_correct_record() -> None:
    events = FAULTS["overlap with another owner"](random_history(1).events, 36)
    assert events is not None
    events = [*events, events[37]]
    assert read_with(1, events)[0] == verify(events)


def test_log_is_reread_only_when_old_step_is_recorded_again() -> None:
    events = baseline_events()
    assert read_with(1, events) == (verify(events), 1)
    late = msgspec.structs.replace(events[5], chains=(99,))
    proof, times = read_with(1, [*events, late])
    assert times == 2
    assert "step 1 is recorded twice" in proof.text()


def _is_only_record(events: list[Event], at: int) -> bool:
    """Return whether the event at index `at` is the only record of its steps in a history without
    restores.
    """
    record = events[at]
    assert isinstance(record, StepsCommitted)
    others = [e for i, e in enumerate(events) if isinstance(e, StepsCommitted) and i != at]
    overlaps = any(o.first <= record.last and record.first <= o.last for o in others)
    return not overlaps and not any(isinstance(e, CheckpointRestored) for e in events)


def _with(events: list[Event], at: int, *records: Event) -> list[Event]:
    return [*events[:at], *records, *events[at + 1 :]]


def _missing(events: list[Event], at: int) -> list[Event]:
    return _with(events, at)


def _hole(events: list[Event], at: int) -> list[Event]:
    record = events[at]
    ranges = [r for r in record.ranges if r.end > r.first]
    ranges[-1] = msgspec.structs.replace(ranges[-1], end=ranges[-1].end - 1)
    return _with(events, at, msgspec.structs.replace(record, ranges=tuple(ranges)))


def _doubled(events: list[Event], at: int) -> list[Event]:
    record = events[at]
    again = Range(worker="zz", first=record.slots - 1, end=record.slots)
    return _with(events, at, msgspec.structs.replace(record, ranges=(*record.ranges, again)))


def _other_result(events: list[Event], at: int) -> list[Event]:
    record = events[at]
    other = msgspec.structs.replace(record, chains=tuple(c ^ 1 for c in record.chains))
    return _with(events, at, record, other)


def _other_owner(events: list[Event], at: int) -> list[Event]:
    record = events[at]
    other = msgspec.structs.replace(record, ranges=(Range(worker="zz", first=0, end=record.slots),))
    return _with(events, at, record, other)


def _stale(events: list[Event], at: int) -> list[Event] | None:
    record = events[at]
    before = [e.generation for e in events[:at] if isinstance(e, StepsCommitted)]
    if not before or record.first == 0:
        return None
    return _with(events, at, msgspec.structs.replace(record, generation=0))


def _more_slots(events: list[Event], at: int) -> list[Event]:
    record = events[at]
    ranges = (*record.ranges, Range(worker="zz", first=record.slots, end=record.slots + 1))
    return _with(events, at, msgspec.structs.replace(record, ranges=ranges, slots=record.slots + 1))


FAULTS: dict[str, Callable[[list[Event], int], list[Event] | None]] = {
    "missing step": _missing,
    "slot in no range": _hole,
    "sample twice": _doubled,
    "overlap with another result": _other_result,
    "overlap with another owner": _other_owner,
    "stale generation": _stale,
    "slots that do not exist": _more_slots,
}


def test_generator_produces_rollbacks_duplicates_and_recomputation() -> None:
    kinds = {"restored": 0, "late": 0, "again": 0}
    for seed in range(40):
        history = random_history(seed)
        proof = verify(history.events)
        kinds["restored"] += proof.rollbacks
        kinds["late"] += proof.duplicates
        kinds["again"] += proof.computed_again
    assert all(kinds.values()), kinds
    assert History(TERMS, ["a"]).schedule.steps == 10
    assert random.Random(1).random() == random.Random(1).random()
