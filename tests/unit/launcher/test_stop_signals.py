"""Tests for the launcher's reaction to a signal that arrives during a stop."""

from __future__ import annotations

from signal import SIGHUP, SIGINT, SIGTERM

import pytest

from reknit.launcher.participation import StopCauses

STOP_SIGNALS = (SIGTERM, SIGINT, SIGHUP)


@pytest.mark.parametrize("first", STOP_SIGNALS)
def test_only_ctrl_c_shortens_the_grace_period(first: int) -> None:
    causes = StopCauses()
    for number in (first, SIGTERM, SIGHUP):
        causes.add_signal(number, now=10.0 * number)
    assert causes.requested.is_set()
    assert (causes.signal, causes.is_forced) == (first, False)
    causes.add_signal(SIGINT, now=1000.0)
    assert causes.is_forced


def test_sigint_that_a_wrapper_repeats_is_one_request() -> None:
    causes = StopCauses()
    causes.add_signal(SIGINT, now=50.0)
    causes.add_signal(SIGINT, now=50.01)
    assert not causes.is_forced
