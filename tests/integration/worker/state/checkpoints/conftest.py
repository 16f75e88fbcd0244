"""Fixtures for a single rank that writes checkpoints."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest

from reknit.worker.process import agent_channel


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Set the variables of a job's only rank, and return its socket to the agent."""
    for name, value in {"WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0"}.items():
        monkeypatch.setenv(name, value)
    agent_end, rank_end = agent_channel.pair()
    with agent_end, rank_end:
        yield rank_end
