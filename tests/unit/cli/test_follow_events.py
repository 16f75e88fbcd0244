"""Tests when `reknit events --follow` ends."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from reknit.cli.events import Show, _follow
from reknit.events import AgentLeft, JobFinished


def test_follow_ends_if_other_events_come_after_the_end_of_the_run() -> None:
    events = [JobFinished(run="r", outcome="completed"), AgentLeft(node="a")]
    backlog: list[Any] = [SimpleNamespace(event=event) for event in events]

    async def replay(on_event: Show, **_options: object) -> None:
        for received in backlog:
            on_event(received)

    reader: Any = SimpleNamespace(
        job="j", bus=SimpleNamespace(follow=replay), wait_for=lambda arrival: arrival
    )
    with pytest.raises(StopIteration):  # The coroutine returns without waiting.
        _follow(reader, lambda _received: None, None).send(None)
