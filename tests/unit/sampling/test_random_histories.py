"""The ledger accepts every honest history that is drawn, and finds each fault that is planted in one."""

from __future__ import annotations

import random
from collections.abc import Callable

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reknit.events import CheckpointRestored, Event, Range, StepsCommitted
from reknit.ledger.exactly_once import verify
from support.services.history import History, random_history
from support.services.ledger_records import TERMS, calm, read_with


@pytest.mark.parametrize("seed", range(150))
def test_every_honest_history_is_accepted(seed: int) -> None:
    history = random_history(seed)
    proof = verify(history.events)
    assert proof.ok, f"seed {seed}\n{proof.text()}"
    assert proof.steps == history.course.steps
    assert proof.samples == history.terms.samples * history.terms.epochs
    assert all(e.once for e in proof.epochs)


@given(seed=st.integers(0, 2**32), cut=st.floats(0, 1))
@settings(max_examples=150, deadline=None)
def test_every_beginning_of_an_honest_history_has_no_contradiction(seed: int, cut: float) -> None:
    events = random_history(seed).events
    proof = verify(events[: int(len(events) * cut)])
    # a late record may still be under way: then its step is told as missing, and nothing else is
    assert all(problem.startswith("no record of step") for problem in proof.problems), proof.text()


@given(seed=st.integers(0, 2**32), data=st.data())
@settings(max_examples=150, deadline=None)
def test_each_planted_fault_is_found(seed: int, data: st.DataObject) -> None:
    events = random_history(seed).events
    honest = verify(events)
    on_line = [i for i, e in enumerate(events) if isinstance(e, StepsCommitted) and _alone(events, i)]
    if not on_line:
        return
    at = data.draw(st.sampled_from(on_line))
    name = data.draw(st.sampled_from(sorted(FAULTS)))
    planted = FAULTS[name](events, at)
    if planted is not None:
        proof = verify(planted)
        assert honest.ok
        assert not proof.ok, f"{name} at {at}"


@given(seed=st.integers(0, 2**32), recent=st.integers(1, 4), data=st.data())
@settings(max_examples=150, deadline=None)
def test_what_is_forgotten_of_old_steps_changes_no_verdict(seed: int, recent: int, data: st.DataObject) -> None:
    events = random_history(seed).events
    records = [i for i, e in enumerate(events) if isinstance(e, StepsCommitted)]
    name = data.draw(st.sampled_from(["", *sorted(FAULTS)]))
    if name and records:
        events = FAULTS[name](events, data.draw(st.sampled_from(records))) or events
    if records and data.draw(st.booleans()):  # a worker that was suspended all the time tells what it had to say
        events = [*events, events[data.draw(st.sampled_from(records))]]
    assert read_with(recent, events)[0] == verify(events)


def test_a_contradiction_at_the_end_of_joined_steps_names_the_record_that_told_it() -> None:
    events = FAULTS["overlap with another owner"](random_history(1).events, 36)
    assert events is not None
    events = [*events, events[37]]
    assert read_with(1, events)[0] == verify(events)


def test_a_log_is_read_again_only_where_old_steps_are_told_again() -> None:
    events = calm()
    assert read_with(1, events) == (verify(events), 1)
    late = msgspec.structs.replace(events[5], chains=(99,))
    proof, times = read_with(1, [*events, late])
    assert times == 2
    assert "step 1 is told twice and differently" in proof.text()


def _alone(events: list[Event], at: int) -> bool:
    """True if a record is the only one of its steps, and no restore follows: it stands on the final line by itself."""
    record = events[at]
    assert isinstance(record, StepsCommitted)
    others = [e for i, e in enumerate(events) if isinstance(e, StepsCommitted) and i != at]
    told = any(o.first <= record.last and record.first <= o.last for o in others)
    return not told and not any(isinstance(e, CheckpointRestored) for e in events)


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


def test_history_itself_has_the_cases_it_should() -> None:
    kinds = {"restored": 0, "late": 0, "again": 0}
    for seed in range(40):
        history = random_history(seed)
        proof = verify(history.events)
        kinds["restored"] += proof.rollbacks
        kinds["late"] += proof.duplicates
        kinds["again"] += proof.computed_again
    assert all(kinds.values()), kinds
    assert History(TERMS, ["a"]).course.steps == 10
    assert random.Random(1).random() == random.Random(1).random()
