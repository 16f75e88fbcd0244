"""Tests that a script's exception is reported once, with its step and slot, before the session
closes.
"""

from __future__ import annotations

import types
from typing import Any

import pytest

from reknit._utils.errors import ControlPlaneUnreachable, RefusedByJob
from reknit.events import WorkerFailed
from reknit.worker.process.failure import Interrupted, is_script_error, one_line
from reknit.worker.ring.script.api import Ring
from reknit.worker.ring.script.session import RingSession


class FakeLoop:
    """A fake step loop that records when it is left and closed."""

    def __init__(self, calls: list[Any]) -> None:
        self.core = types.SimpleNamespace(membership=types.SimpleNamespace(is_stopping=False))
        self.failure_context = 1, (8, 9)
        self._calls = calls

    def leave(self) -> None:
        self._calls.append("left loop")

    def close(self) -> None:
        self._calls.append("closed")


@pytest.fixture
def calls() -> list[Any]:
    return []


@pytest.fixture
def session(calls: list[Any]) -> RingSession:
    session = RingSession(None)
    session.job.post = calls.append
    session.job.incarnation = 77
    session.job.on_state_loaded(4)
    session.loop = FakeLoop(calls)
    return session


def leave_with(session: RingSession, error: BaseException) -> None:
    with pytest.raises(type(error)), Ring(session):
        raise error


def test_error_is_reported_once_before_session_closes(
    session: RingSession, calls: list[Any]
) -> None:
    boom = ValueError("boom")
    leave_with(session, boom)
    session.handle_failure(boom)  # The process also reports the error after it ends the script.
    event, closed = calls
    assert isinstance(event, WorkerFailed)
    assert (event.error, event.incarnation, event.step, event.slot, event.samples) == (
        "ValueError: boom",
        77,
        4,
        1,
        (8, 9),
    )
    assert "raise error" in event.traceback
    assert closed == "closed"


@pytest.mark.parametrize("error", [Interrupted("stopped"), SystemExit(0), SystemExit()])
def test_graceful_exit_leaves_loop_before_session_closes(
    session: RingSession, calls: list[Any], error: BaseException
) -> None:
    leave_with(session, error)
    assert calls == ["left loop", "closed"]


@pytest.mark.parametrize(
    "error",
    [SystemExit(3), RefusedByJob("other torch"), ControlPlaneUnreachable("gone"), SystemExit(0)],
)
def test_non_script_errors_are_not_reported_as_failures(
    session: RingSession, calls: list[Any], error: BaseException
) -> None:
    assert not is_script_error(error)
    leave_with(session, error)
    assert [one for one in calls if isinstance(one, WorkerFailed)] == []


def test_one_line_summary_omits_hint() -> None:
    error = ValueError("boom")
    error.add_note("hint: try again")
    assert one_line(error) == "ValueError: boom"


def test_summary_omits_a_note_with_several_lines() -> None:
    error = ValueError("invalid")
    error.add_note("first\nsecond")
    assert one_line(error) == "ValueError: invalid"
