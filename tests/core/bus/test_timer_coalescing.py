"""Waiting for the rest of the heartbeats delays little, and never a process that is busy."""

import asyncio
import socket

import pytest

from reknit.bus import timer_coalescing


@pytest.mark.parametrize(
    ("idle_since", "now", "seconds"), [(9.8, 10.0, 0.015), (9.8, 10.26, 0.005), (9.8, 10.02, 0), (9.999, 10.001, 0)]
)
def test_delay(idle_since: float, now: float, seconds: float) -> None:
    assert timer_coalescing.delay(idle_since, now) == pytest.approx(seconds)


def test_what_was_ready_before_a_delay_is_read_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timer_coalescing, "delay", lambda *_: 0.001)
    ours, theirs = socket.socketpair()

    async def listen() -> bytes:
        loop = asyncio.get_running_loop()
        ours.setblocking(False)
        loop.call_soon(theirs.send, b"beat")
        return await loop.sock_recv(ours, 4)

    with ours, theirs:
        assert timer_coalescing.run(listen()) == b"beat"
