"""When the launcher prints what a paused run is waiting for."""

from __future__ import annotations

from reknit.events import WorldChanged
from reknit.launcher.progress import AGAIN, Awaited, missing
from reknit.status.reducer import see
from reknit.status.status import Status


def test_unchanged_message_is_repeated_only_after_a_minute() -> None:
    message = Awaited()
    assert message.worth("2 more nodes", 100.0)
    assert not message.worth("2 more nodes", 100.0 + AGAIN / 2)
    assert not message.worth("", 100.0 + AGAIN / 2), "nothing is missing"
    assert not message.worth("2 more nodes", 100.0 + AGAIN / 2), "the message has not changed"
    assert message.worth("1 more node", 101.0 + AGAIN / 2)
    assert not message.worth("1 more node", 100.0 + AGAIN)
    assert message.worth("1 more node", 101.0 + AGAIN / 2 + AGAIN)


def test_only_a_paused_run_waits() -> None:
    status = Status("j")
    assert missing(status) == ""
    for state, waits in (("paused", "1 more node"), ("running", ""), ("finished", "")):
        world = WorldChanged(generation=1, run="", status=state, members=(), awaiting="1 more node")  # type: ignore[arg-type]
        assert missing(see(status, world, 0.0)) == waits
