"""Tests for a SIGTERM handler of the script that calls the handler that it has replaced."""

from __future__ import annotations

import signal

import pytest

from reknit.worker.state.deferred_sigterm import DeferredSigterm


@pytest.mark.parametrize("is_urgent", [False, True])
def test_chaining_handler_receives_the_signal_once(is_urgent: bool) -> None:
    received = []
    original = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    sigterm = DeferredSigterm(lambda: is_urgent)

    def handler(number, frame):
        received.append(number)
        replaced(number, frame)

    try:
        sigterm.start()
        replaced = signal.signal(signal.SIGTERM, handler)
        sigterm.start()
        signal.raise_signal(signal.SIGTERM)
        sigterm.deliver()
        assert received == [signal.SIGTERM]
        assert not sigterm.is_pending
    finally:
        sigterm.stop()
        signal.signal(signal.SIGTERM, original)
