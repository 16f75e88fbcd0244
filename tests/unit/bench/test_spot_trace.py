"""Tests for the trace and the accounting of bench/goodput.py."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from benchlib.spot_trace import (
    QUICK_TRACE,
    TRACE,
    Event,
    EventCost,
    Trace,
    UsefulStep,
    event_costs,
    progress,
    steps_per_second,
    useful_steps,
)
from harness.step_log import Step


def train(steps: range, *, after: float, nodes: int) -> list[Step]:
    """Return the records of consecutive steps, each of which takes 1 s on two nodes and 2 s on one
    node.
    """
    return [
        Step(step, 0, after + count * 2 / nodes, rank, f"rank{rank}", 1)
        for count, step in enumerate(steps, start=1)
        for rank in range(nodes)
    ]


def two_nodes(*events: Event) -> Trace:
    return Trace(nodes=2, seconds=40.0, notice_seconds=4.0, events=events)


@pytest.mark.parametrize("trace", [TRACE, QUICK_TRACE])
def test_trace_has_every_kind_of_event_and_spares_the_first_node(trace: Trace) -> None:
    assert {event.kind for event in trace.events} == {"kill", "notice", "return"}
    assert all(
        0 < action.node < trace.nodes and action.at < trace.seconds for action in trace.actions()
    )


@pytest.mark.parametrize("trace", [TRACE, QUICK_TRACE])
def test_further_events_are_possible_and_end_at_five_of_each_kind(trace: Trace) -> None:
    while event := trace.next_event(5):
        trace = replace(trace, events=(*trace.events, event), seconds=trace.seconds + 10)
    assert Counter(event.kind for event in trace.events) == {"kill": 5, "notice": 5, "return": 9}
    present = set(range(1, trace.nodes))
    for event in trace.events:
        assert (event.node in present) == (event.kind != "return")
        present ^= {event.node}


def test_capacity_includes_the_notice_period() -> None:
    trace = two_nodes(Event(6.0, "notice", 1), Event(30.0, "return", 1))
    assert [action.kind for action in trace.actions()] == ["notice", "kill", "return"]
    assert [trace.capacity(until) for until in (0.0, 10.0, 30.0, 40.0)] == [0.0, 10.0, 20.0, 30.0]


def test_mtbf_ignores_preemptions_with_notice() -> None:
    assert (
        two_nodes(Event(0.0, "kill", 1), Event(10.0, "return", 1), Event(20.0, "notice", 1)).mtbf
        == 40.0
    )


def test_progress_excludes_repeated_steps() -> None:
    records = train(range(10), after=0.0, nodes=2) + train(range(6, 12), after=15.0, nodes=2)
    assert progress(records, 0.0, 10.0) == 10
    assert progress(records, 10.0, 16.0) == -3
    assert progress(records, 10.0, 21.0) == 2
    assert [step.time for step in useful_steps(records)][-3:] == [10.0, 20.0, 21.0]


def test_accounting_ignores_workers_that_are_syncing() -> None:
    records = [*train(range(3), after=0.0, nodes=1), Step(0, 0, 7.0, 9, "joining", 0)]
    assert progress(records, 0.0, 8.0) == 3
    assert useful_steps(records) == [UsefulStep(2.0, 1), UsefulStep(4.0, 1), UsefulStep(6.0, 1)]


def test_rate_does_not_depend_on_the_edges_of_the_window() -> None:
    steps = useful_steps(train(range(10), after=0.0, nodes=1))
    assert steps_per_second(steps, 1.5, 9.9) == 0.5
    assert steps_per_second(steps, 1.5, 2.5) == 0.0


def test_stall_includes_repeated_steps_but_not_missing_capacity() -> None:
    """After the kill, the job restarts for 4 s and repeats two steps.

    The return stalls the job for 3 s.
    """
    records = train(range(10), after=0.0, nodes=2)
    records += train(range(8, 19), after=14.0, nodes=1)
    records += train(range(19, 30), after=39.0, nodes=2)
    trace = two_nodes(Event(0.0, "kill", 1), Event(20.0, "return", 1))
    assert event_costs(useful_steps(records), trace, 10.0) == [
        EventCost("kill", 8.0, None),
        EventCost("return", 3.0, 10.0),
    ]


def test_costs_cover_the_whole_trace_when_training_never_resumes() -> None:
    steps = useful_steps(train(range(10), after=0.0, nodes=2))
    trace = two_nodes(Event(0.0, "kill", 1), Event(20.0, "return", 1))
    assert event_costs(steps, trace, 10.0) == [
        EventCost("kill", 20.0, None),
        EventCost("return", 20.0, 20.0),
    ]


def test_stall_is_counted_when_only_one_step_has_that_size() -> None:
    records = train(range(10), after=0.0, nodes=2) + train(range(10, 11), after=48.0, nodes=1)
    assert event_costs(useful_steps(records), two_nodes(Event(0.0, "kill", 1)), 10.0) == [
        EventCost("kill", 38.0, None)
    ]
