"""What the agent adds to traces: who came, and how who went had ended."""

from __future__ import annotations

from typing import Any

import pytest

from reknit.events import Event, JobFinished, Member, WorkerDying, WorkerExited, WorldChanged
from reknit.runtime import telemetry
from reknit.worker.agent.decision.state import Post
from reknit.worker.agent.tracing import TracingPublisher


class Told:
    """A node's telling with a bus that keeps traceparents, and a list of spans."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.telling = TracingPublisher("n", "r")
        self.spans: list[tuple[str, str, str]] = []
        self.posted: list[str] = []
        self.roots: list[str] = []
        monkeypatch.setattr("reknit.worker.agent.tracing._begun", self._begun)
        monkeypatch.setattr(telemetry, "add", self._add)

    def _begun(self, name: str, _about: object) -> str:
        self.roots.append(name)
        return f"root{len(self.roots)}"

    def _add(self, trace: str, name: str, _began: int, _ended: int, *, error: str = "", attributes: Any = None) -> None:
        self.spans.append((trace, attributes["worker"], error))

    def post(self, _job: str, _event: Event, *, id: str, trace: str) -> None:  # noqa: A002
        self.posted.append(trace)

    def world(self, generation: int, *workers: str) -> None:
        members = tuple(Member(worker=w, incarnation=1, node="n", pid=7, address="h:1") for w in workers)
        event = WorldChanged(generation=generation, run="r", status="running", members=members)
        self.telling.heard(event, f"world{generation}")

    def dies(self, worker: str, code: int = -9, *, expected: bool = False) -> None:
        dying = WorkerDying(worker=worker, incarnation=1, node="n", pid=7, expected=expected)
        self.telling.post(self, "j", Post(dying, "1"))  # type: ignore[arg-type]
        ended = WorkerExited(worker=worker, incarnation=1, node="n", pid=7, code=code, expected=expected)
        self.telling.post(self, "j", Post(ended, "2"))  # type: ignore[arg-type]


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> Told:
    return Told(monkeypatch)


def test_the_first_workers_of_a_node_come_together_and_later_ones_alone(told: Told) -> None:
    assert [told.telling.comes(w) for w in ("n-0", "n-1")] == ["root1", "root1"]
    told.world(1, "n-0", "n-1")
    assert [told.telling.comes(w) for w in ("n-0", "n-2")] == ["root2", "root3"]
    assert told.roots == ["node.started", "worker.started", "worker.started"]


@pytest.mark.parametrize("reaped_first", [True, False])
def test_the_end_of_a_member_belongs_to_the_world_that_goes_on_without_it(told: Told, reaped_first: bool) -> None:
    told.telling.comes("n-0")
    told.world(1, "n-0", "n-1")
    if reaped_first:
        told.dies("n-0")
        assert told.spans == []
    told.world(2, "n-1")
    if not reaped_first:
        told.world(3, "n-1")
        told.dies("n-0")
    assert told.spans == [("world2", "n-0", "killed by signal 9 (SIGKILL)")]
    assert set(told.posted) == {""}


def test_the_end_of_one_that_never_became_a_member_belongs_to_its_coming(told: Told) -> None:
    told.telling.comes("n-0")
    told.dies("n-0", 1)
    assert told.spans == [("root1", "n-0", "exited with code 1")]
    assert told.posted == ["", "root1"]


def test_an_end_that_was_expected_is_no_span_and_is_forgotten(told: Told) -> None:
    told.telling.comes("n-0")
    told.world(1, "n-0", "n-1")
    told.world(2, "n-1")
    told.dies("n-0", 0, expected=True)
    told.telling.heard(JobFinished(run="r", outcome="completed"), "")
    told.dies("n-1", 0, expected=True)
    assert told.spans == []
    assert not told.telling._without
    assert not told.telling._ends
