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
        causes.add_signal(number)
    assert causes.requested.is_set()
    assert (causes.signal, causes.is_forced) == (first, False)
    causes.add_signal(SIGINT)
    assert causes.is_forced
