"""When the launcher prints what a paused run is waiting for."""

from __future__ import annotations

from reknit.job.status.reducer import apply_event

from reknit.events import WorldChanged
from reknit.job.status.model import Status
from reknit.launcher.progress import REPEAT_INTERVAL, WaitingNotices, pause_reason


def test_unchanged_message_is_repeated_only_after_a_minute() -> None:
    message = WaitingNotices()
    assert message.record_if_due("2 more nodes", 100.0)
    assert not message.record_if_due("2 more nodes", 100.0 + REPEAT_INTERVAL / 2)
    assert not message.record_if_due("", 100.0 + REPEAT_INTERVAL / 2), "nothing is missing"
    assert not message.record_if_due("2 more nodes", 100.0 + REPEAT_INTERVAL / 2), (
        "the message has not changed"
    )
    assert message.record_if_due("1 more node", 101.0 + REPEAT_INTERVAL / 2)
    assert not message.record_if_due("1 more node", 100.0 + REPEAT_INTERVAL)
    assert message.record_if_due("1 more node", 101.0 + REPEAT_INTERVAL / 2 + REPEAT_INTERVAL)


def test_only_a_paused_run_waits() -> None:
    status = Status("j")
    assert pause_reason(status) is None
    for state, waits in (("paused", "1 more node"), ("running", None), ("finished", None)):
        world = WorldChanged(generation=1, run="", status=state, members=(), awaiting="1 more node")  # type: ignore[arg-type]
        assert pause_reason(apply_event(status, world, 0.0)) == waits
