"""Tests for the phi accrual failure detector, which uses the receiver's clock."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.services.membership.observations import (
    MAX_PHI,
    SLOW_PHI,
    UNRESPONSIVE_PHI,
    WINDOW_SIZE,
    LocalObservations,
    Window,
)


def steady(interval: float = 0.25, count: int = 40) -> Window:
    window = Window(0.0)
    for i in range(1, count):
        window.add_heartbeat(i * interval)
    return window


def first_at(window: Window, level: float) -> float:
    return next(t / 100 for t in range(2000) if window.phi(window.last + t / 100) >= level)


def test_steady_sender_reaches_slow_threshold_before_evidence_threshold() -> None:
    slow, evidence = first_at(steady(), SLOW_PHI), first_at(steady(), UNRESPONSIVE_PHI)
    assert 0.75 < slow < evidence < 1.5


def test_one_lost_heartbeat_is_not_suspicious() -> None:
    window = steady()
    assert window.phi(window.last + 0.5) < 1


def test_irregular_sender_gets_longer_timeout() -> None:
    window = Window(0.0)
    at = 0.0
    for i in range(40):
        at += 0.1 if i % 2 else 0.9
        window.add_heartbeat(at)
    assert first_at(window, UNRESPONSIVE_PHI) > first_at(steady(), UNRESPONSIVE_PHI) + 0.5


def test_one_long_gap_does_not_delay_next_detection() -> None:
    window = steady()
    window.add_heartbeat(window.last + 60.0)
    for _ in range(4):
        window.add_heartbeat(window.last + 0.25)
    assert first_at(window, UNRESPONSIVE_PHI) < 3.0


def test_anchoring_resets_phi_without_recording_interval() -> None:
    window = steady()
    later = window.last + 100.0
    assert window.phi(later) == MAX_PHI
    local = LocalObservations(later, windows={"a": window})
    local.record_contact()
    assert window.phi(later) < 1
    assert window.intervals == steady().intervals
    assert window.last_received == steady().last, "anchoring must not count as a heartbeat"


def test_expected_interval_is_used_without_history() -> None:
    assert first_at(Window(0.0, expected=1.0), UNRESPONSIVE_PHI) > 2.0


def test_window_size_is_bounded() -> None:
    assert len(steady(count=500).intervals) == WINDOW_SIZE


@given(st.lists(st.floats(0.01, 2.0), max_size=50), st.floats(0, 30), st.floats(0, 30))
def test_phi_is_monotonic_and_finite(intervals: list[float], one: float, two: float) -> None:
    window = Window(0.0)
    for interval in intervals:
        window.add_heartbeat(window.last + interval)
    low, high = sorted((one, two))
    assert (
        0.0
        <= window.phi(window.last + low)
        <= window.phi(window.last + high) + 1e-9
        <= MAX_PHI + 1e-9
    )


@pytest.mark.parametrize("step", [-5.0, -0.001])
def test_clock_going_backward_is_tolerated(step: float) -> None:
    window = steady()
    assert window.phi(window.last + step) == 0.0
    window.add_heartbeat(window.last + step)
    assert window.intervals[-1] == 0.0
