"""Tests for the spans that the agent records when workers start and exit."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest

from reknit import telemetry
from reknit.events import (
    CheckpointCommitted,
    JobFinished,
    Member,
    MilestoneReached,
    RankError,
    WorkerDying,
    WorkerExited,
    WorldChanged,
)
from reknit.worker.agent.tracing import Tracer


class TraceRecorder:
    """Records the traceparents and spans of a tracer."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.tracer = Tracer("n", "r")
        self.spans: list[tuple[str, str, str]] = []
        self.rows: list[tuple[str, str]] = []
        self.posted: list[str] = []
        self.roots: list[str] = []
        monkeypatch.setattr("reknit.worker.agent.tracing._start_trace", self._start_trace)
        monkeypatch.setattr(telemetry, "add", self._add)

    def _start_trace(self, name: str, **_about: object) -> str:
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
        service: str = "",
    ) -> None:
        self.spans.append((trace, attributes.get("worker", name), error))
        self.rows.append((service, name))

    def has_pending_exits(self) -> bool:
        return any((self.tracer._exits, self.tracer._removal_traces, self.tracer._dying_ns))

    def world(self, generation: int, *workers: str, status: Any = "running") -> None:
        members = tuple(
            Member(worker=w, incarnation=1, node="n", pid=7, address="h:1") for w in workers
        )
        event = WorldChanged(generation=generation, run="r", status=status, members=members)
        self.tracer.on_event(event, f"world{generation}")

    def dies(self, worker: str, code: int = -9, *, expected: bool = False) -> None:
        dying = WorkerDying(worker=worker, incarnation=1, node="n", pid=7, expected=expected)
        self.posted.append(self.tracer.on_post(dying))
        ended = WorkerExited(
            worker=worker, incarnation=1, node="n", pid=7, code=code, expected=expected
        )
        self.posted.append(self.tracer.on_post(ended))


@pytest.fixture
def recorder(monkeypatch: pytest.MonkeyPatch) -> TraceRecorder:
    return TraceRecorder(monkeypatch)


def test_initial_workers_share_trace_and_later_workers_get_their_own(
    recorder: TraceRecorder,
) -> None:
    assert [recorder.tracer.start_worker(w) for w in ("n-0", "n-1")] == ["root1", "root1"]
    recorder.world(1, "n-0", "n-1")
    assert [recorder.tracer.start_worker(w) for w in ("n-0", "n-2")] == ["root2", "root3"]
    assert recorder.roots == ["node.started", "worker.started", "worker.started"]


@pytest.mark.parametrize("reaped_first", [True, False])
def test_member_exit_is_added_to_trace_of_next_generation(
    recorder: TraceRecorder, reaped_first: bool
) -> None:
    recorder.tracer.start_worker("n-0")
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


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({"code": -9}, "killed by SIGKILL"),
        ({"code": -9, "out_of_memory": True}, "ran out of memory"),
        ({"code": 3}, "exited"),
        ({"code": 1, "error": RankError("ValueError: 17", "", "")}, "raised an exception"),
        ({"code": 1, "error": RankError("Closed", "", "", communication=True)}, "lost a peer"),
    ],
)
def test_span_of_an_exit_names_the_worker_and_the_cause(
    recorder: TraceRecorder, fields: dict[str, Any], name: str
) -> None:
    recorder.world(1, "n-0")
    recorder.tracer.on_post(WorkerExited("n-0", 1, "n", 7, **fields))
    recorder.world(2, status="paused")
    assert recorder.rows == [("worker n-0", name)]


def test_exit_before_admission_is_added_to_startup_trace(recorder: TraceRecorder) -> None:
    recorder.tracer.start_worker("n-0")
    recorder.dies("n-0", 1)
    assert recorder.spans == [("root1", "n-0", "exited with code 1")]
    assert recorder.posted == ["", "root1"]


def test_expected_exit_records_no_span_and_leaks_no_state(recorder: TraceRecorder) -> None:
    recorder.tracer.start_worker("n-0")
    recorder.world(1, "n-0", "n-1")
    recorder.world(2, "n-1")
    recorder.dies("n-0", 0, expected=True)
    recorder.tracer.on_event(JobFinished(run="r", outcome="completed"), "")
    recorder.dies("n-1", 0, expected=True)
    assert recorder.spans == []
    assert not recorder.has_pending_exits()


def test_expected_exit_before_its_removal_leaks_no_state(recorder: TraceRecorder) -> None:
    recorder.world(1, "n-0", "n-1")
    recorder.dies("n-0", 0, expected=True)
    recorder.world(2, "n-1")
    assert recorder.spans == []
    assert not recorder.has_pending_exits()


def test_exit_after_rejoin_is_added_to_trace_of_final_removal(recorder: TraceRecorder) -> None:
    recorder.world(1, "n-0", "n-1")
    recorder.world(2, "n-1")
    recorder.world(3, "n-0", "n-1")
    recorder.dies("n-0", 1)
    recorder.world(4, "n-1")
    assert recorder.spans == [("world4", "n-0", "exited with code 1")]
    assert not recorder.has_pending_exits()


def test_trace_of_a_restart_lasts_until_the_first_checkpoint(recorder: TraceRecorder) -> None:
    tracer = recorder.tracer
    recorder.world(1, "n-0")
    tracer.extend_phase("stop")
    recorder.world(2, status="paused")
    for phase in ("stop", "fork"):
        tracer.extend_phase(phase)
    recorder.world(3, "n-0")
    tracer.start_attempt()
    assert recorder.spans == [("world3", "stop", ""), ("world3", "fork", "")]

    commit = mock.Mock(CheckpointCommitted)
    events = [MilestoneReached("r", 3, "restore", 5), commit, commit]
    assert [tracer.on_post(event) for event in events] == ["world3", "world3", ""]


def test_earlier_work_of_a_spare_node_is_no_part_of_a_restart(recorder: TraceRecorder) -> None:
    recorder.world(1)
    recorder.tracer.extend_phase("fork")
    recorder.world(2, status="paused")
    recorder.world(3, "n-0")
    recorder.tracer.start_attempt()
    assert recorder.spans == []
