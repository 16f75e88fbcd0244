"""Tests for the launcher's reaction to a signal that arrives during a stop."""

from __future__ import annotations

from signal import SIGHUP, SIGINT, SIGTERM

import pytest

from reknit.launcher.stop_causes import StopCauses
from reknit.launcher.stop_signals import SignalAction, action_for

STOP_SIGNALS = (SIGTERM, SIGINT, SIGHUP)


@pytest.mark.parametrize("first", STOP_SIGNALS)
def test_only_ctrl_c_shortens_the_grace_period(first: int) -> None:
    causes = StopCauses()
    assert action_for(first, "restart", STOP_SIGNALS, causes) is SignalAction.STOP
    causes.add_signal(first)
    assert action_for(SIGTERM, "restart", STOP_SIGNALS, causes) is SignalAction.IGNORE
    assert action_for(SIGHUP, "restart", STOP_SIGNALS, causes) is SignalAction.IGNORE
    assert action_for(SIGINT, "restart", STOP_SIGNALS, causes) is SignalAction.STOP
