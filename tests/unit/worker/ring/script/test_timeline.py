"""Tests for which steps a worker traces and which phases the traces contain."""

from __future__ import annotations

from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from reknit import telemetry
from reknit.worker.ring.script.timeline import StepTimeline, is_traced


def test_traced_steps_become_sparser_with_bounded_gaps() -> None:
    traced = [step for step in range(20_000) if is_traced(step)]
    assert traced[:11] == [10, 20, 30, 40, 50, 60, 70, 80, 90, 100, 120]
    assert {1000, 1200, 10_000, 12_000} <= set(traced)
    assert 1020 not in traced
    assert len(traced) == 9 + 45 + 45 + 5
    assert all(after <= 1.2 * before for before, after in pairwise(traced[9:]))


@pytest.fixture
def traced(monkeypatch: pytest.MonkeyPatch) -> list[Mock]:
    """Collect the root spans, each with its phases."""
    roots: list[Mock] = []

    def start(_name: str, *, at: int, attributes: dict[str, int], named: str) -> Mock:
        roots.append(Mock(started=at, step=attributes["step"], trace=named, phases=[]))
        return roots[-1]

    def add(trace: str, name: str, started: int, ended: int, attributes: dict[str, int]) -> None:
        assert trace == roots[-1].trace
        roots[-1].phases.append(
            SimpleNamespace(name=name, started=started, ended=ended, slot=attributes.get("slot"))
        )

    monkeypatch.setattr(telemetry, "Root", start)
    monkeypatch.setattr(telemetry, "add", add)
    return roots


def step(timeline: StepTimeline, number: int, slots: int, *, backward: bool = True) -> None:
    """Record the phases of one step, as the training thread does."""
    timeline.mark("step.script")
    for slot in range(slots):
        timeline.on_fetched(slot)
        if backward:
            timeline.mark("step.forward")
            timeline.mark("step.backward")
        timeline.on_computed()
    timeline.finish_step(number, 1, records_root=True)


def test_trace_has_consecutive_phases(traced: list[Mock]) -> None:
    timeline = StepTimeline("run")
    for number in range(30):
        step(timeline, number, 2, backward=number < 15)
    first, second = traced
    assert (first.step, second.step) == (10, 20)
    slot = ["data", "forward", "backward"]
    assert [p.name for p in first.phases] == [
        f"step.{name}" for name in ("script", *slot, *slot, "reduce")
    ]
    assert [(p.name, p.slot) for p in second.phases[1:5]] == [
        ("step.data", 0),
        ("step.compute", 0),
        ("step.data", 1),
        ("step.compute", 1),
    ]
    phases = first.phases
    assert first.started <= phases[0].started
    assert [p.started for p in phases[1:]] == [p.ended for p in phases[:-1]]


def test_no_trace_when_worker_computed_nothing_or_skipped_steps(traced: list[Mock]) -> None:
    timeline = StepTimeline("run")
    for number in range(15):
        step(timeline, number, 0)
    step(timeline, 19, 1)
    step(timeline, 25, 1)
    assert traced == []
