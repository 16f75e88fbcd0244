"""Tests for how `reknit alerts` shows the end of a silence."""

from __future__ import annotations

from reknit.cli.commands.alerts import _state
from reknit.events import Alert
from reknit.job.status import requests
from reknit.job.status.alerts import with_silence
from reknit.job.status.status import Status


def test_silence_expires_on_the_clock_of_the_broker() -> None:
    broker_time = 1e9  # In September 2001.
    silence = requests.silence("all", "", seconds=60, now=broker_time, reason="")
    status = with_silence(Status("job"), silence)
    alert = Alert(alert="a", subject="w0", state="raised", severity="info", reason="")
    assert _state(alert, status, broker_time).startswith("silenced until 2001-09-")
    assert _state(alert, status, broker_time + 61) == "raised"
