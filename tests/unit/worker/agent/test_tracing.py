"""Tests for the spans that the agent records when workers start and exit."""

from __future__ import annotations

from typing import Any

import pytest

from reknit import telemetry
from reknit.events import Event, JobFinished, Member, WorkerDying, WorkerExited, WorldChanged
from reknit.worker.agent.decision.actions import Post
from reknit.worker.agent.tracing import TracingPublisher


class TraceRecorder:
    """A tracing publisher with a fake bus that records traceparents and spans."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.publisher = TracingPublisher("n", "r")
        self.spans: list[tuple[str, str, str]] = []
        self.posted: list[str] = []
        self.roots: list[str] = []
        monkeypatch.setattr("reknit.worker.agent.tracing._start_trace", self._start_trace)
        monkeypatch.setattr(telemetry, "add", self._add)

    def _start_trace(self, name: str, _about: object) -> str:
        self.roots.append(name)
        return f"root{len(self.roots)}"

    def _add(
        self,
        trace: str,
        name: str,
        _start: int,
        _end: int,
        *,
        error: str = "",
        attributes: Any = None,
    ) -> None:
        self.spans.append((trace, attributes["worker"], error))

    def post(self, _job: str, _event: Event, *, id: str, trace: str) -> None:  # noqa: A002
        self.posted.append(trace)

    def world(self, generation: int, *workers: str) -> None:
        members = tuple(
            Member(worker=w, incarnation=1, node="n", pid=7, address="h:1") for w in workers
        )
        event = WorldChanged(generation=generation, run="r", status="running", members=members)
        self.publisher.on_event(event, f"world{generation}")

    def dies(self, worker: str, code: int = -9, *, expected: bool = False) -> None:
        dying = WorkerDying(worker=worker, incarnation=1, node="n", pid=7, expected=expected)
        self.publisher.post(self, "j", Post(dying, "1"))  # type: ignore[arg-type]
        ended = WorkerExited(
            worker=worker, incarnation=1, node="n", pid=7, code=code, expected=expected
        )
        self.publisher.post(self, "j", Post(ended, "2"))  # type: ignore[arg-type]


@pytest.fixture
def recorder(monkeypatch: pytest.MonkeyPatch) -> TraceRecorder:
    return TraceRecorder(monkeypatch)


def test_initial_workers_share_trace_and_later_workers_get_their_own(
    recorder: TraceRecorder,
) -> None:
    assert [recorder.publisher.start_startup_trace(w) for w in ("n-0", "n-1")] == ["root1", "root1"]
    recorder.world(1, "n-0", "n-1")
    assert [recorder.publisher.start_startup_trace(w) for w in ("n-0", "n-2")] == ["root2", "root3"]
    assert recorder.roots == ["node.started", "worker.started", "worker.started"]


@pytest.mark.parametrize("reaped_first", [True, False])
def test_member_exit_is_added_to_trace_of_next_generation(
    recorder: TraceRecorder, reaped_first: bool
) -> None:
    recorder.publisher.start_startup_trace("n-0")
    recorder.world(1, "n-0", "n-1")
    if reaped_first:
        recorder.dies("n-0")
        assert recorder.spans == []
    recorder.world(2, "n-1")
    if not reaped_first:
        recorder.world(3, "n-1")
        recorder.dies("n-0")
    assert recorder.spans == [("world2", "n-0", "killed by signal 9 (SIGKILL)")]
    assert set(recorder.posted) == {""}


def test_exit_before_admission_is_added_to_startup_trace(recorder: TraceRecorder) -> None:
    recorder.publisher.start_startup_trace("n-0")
    recorder.dies("n-0", 1)
    assert recorder.spans == [("root1", "n-0", "exited with code 1")]
    assert recorder.posted == ["", "root1"]


def test_expected_exit_records_no_span_and_leaks_no_state(recorder: TraceRecorder) -> None:
    recorder.publisher.start_startup_trace("n-0")
    recorder.world(1, "n-0", "n-1")
    recorder.world(2, "n-1")
    recorder.dies("n-0", 0, expected=True)
    recorder.publisher.on_event(JobFinished(run="r", outcome="completed"), "")
    recorder.dies("n-1", 0, expected=True)
    assert recorder.spans == []
    assert not recorder.publisher._departures


def test_expected_exit_before_its_removal_leaks_no_state(recorder: TraceRecorder) -> None:
    recorder.world(1, "n-0", "n-1")
    recorder.dies("n-0", 0, expected=True)
    recorder.world(2, "n-1")
    assert recorder.spans == []
    assert not recorder.publisher._departures


def test_exit_after_rejoin_is_added_to_trace_of_final_removal(recorder: TraceRecorder) -> None:
    recorder.world(1, "n-0", "n-1")
    recorder.world(2, "n-1")
    recorder.world(3, "n-0", "n-1")
    recorder.dies("n-0", 1)
    recorder.world(4, "n-1")
    assert recorder.spans == [("world4", "n-0", "exited with code 1")]
    assert not recorder.publisher._departures
