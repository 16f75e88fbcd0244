"""Tests the warning about process groups that the flight recorder does not cover."""

from __future__ import annotations

import socket

import pytest

from reknit._compat import torch_internals
from reknit.worker.process import agent_channel
from reknit.worker.restart.hang_detection import FlightRecorder


def test_unobservable_backend_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    group = torch_internals.GroupSettings(
        "1", is_default=False, ranks=(0,), timeouts=(), unobservable_backends=("MPI",)
    )
    sent: list[object] = []
    monkeypatch.setattr(torch_internals, "process_group_ids", lambda: [1, 2])
    monkeypatch.setattr(torch_internals, "process_group_settings", lambda: [group, group])
    monkeypatch.setattr(agent_channel, "send", lambda _agent, message: sent.append(message))
    with socket.socket() as agent:
        recorder = FlightRecorder(agent)
        for now in (0.0, 10.0):
            recorder.update_groups(now)
    assert len(sent) == 1
