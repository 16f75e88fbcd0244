"""Tests for deferring SIGTERM in a script that installs signal handlers or forks."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from reknit.worker.restart.stopping import DeferredSignals


@pytest.mark.parametrize("is_urgent", [False, True])
def test_chaining_handler_receives_the_signal_once(is_urgent: bool) -> None:
    received = []
    original = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    sigterm = DeferredSignals([signal.SIGTERM], lambda _: is_urgent)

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
        assert sigterm.pending is None
    finally:
        sigterm.stop()
        signal.signal(signal.SIGTERM, original)


@pytest.fixture
def deferring() -> Iterator[DeferredSignals]:
    original = signal.signal(signal.SIGTERM, lambda *_: None)
    sigterm = DeferredSignals([signal.SIGTERM], lambda _: False)
    sigterm.start()
    yield sigterm
    sigterm.stop()
    signal.signal(signal.SIGTERM, original)


def test_next_loop_defers_when_script_has_reinstalled_handler(deferring: DeferredSignals) -> None:
    replaced = signal.signal(signal.SIGTERM, lambda *_: None)
    deferring.stop()
    signal.signal(signal.SIGTERM, replaced)

    deferring.start()
    signal.raise_signal(signal.SIGTERM)
    assert deferring.pending == signal.SIGTERM


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_parent_defers_when_forked_child_has_run_exit_hook(deferring: DeferredSignals) -> None:
    child = os.fork()
    if child == 0:
        try:
            deferring.stop()
        finally:
            os._exit(0)
    os.waitpid(child, 0)

    signal.raise_signal(signal.SIGTERM)
    assert deferring.pending == signal.SIGTERM


def test_each_signal_reaches_its_own_handler_only_when_it_is_delivered() -> None:
    received = []
    original = signal.signal(signal.SIGUSR2, lambda number, _: received.append(number))
    signals = DeferredSignals([signal.SIGTERM, signal.SIGUSR2], lambda _: False)
    try:
        signals.start()
        assert signal.SIGUSR2 not in signals.replaced_defaults
        signal.raise_signal(signal.SIGUSR2)
        assert (signals.pending, received) == (signal.SIGUSR2, [])
        signals.deliver()
        assert (signals.pending, received) == (None, [signal.SIGUSR2])
    finally:
        signals.stop()
        signal.signal(signal.SIGUSR2, original)
