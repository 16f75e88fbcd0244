"""Tests for failures that a real broker cannot produce on demand."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import nats.errors
import pytest

from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.connection import Connection
from reknit.config.child_process_env import Endpoint


async def test_failure_to_resubscribe_is_retryable() -> None:
    connection: Any = Connection(Endpoint(url="nats://unused"), "test")
    connection._connect_client = AsyncMock()
    connection._subscribers.clear()
    connection._subscribers.add(
        Mock(activate=AsyncMock(side_effect=nats.errors.ConnectionClosedError))
    )
    with pytest.raises(ControlPlaneUnreachable):
        await connection._connect(60.0)


async def test_only_one_task_replaces_the_client() -> None:
    connection: Any = Connection(Endpoint(url="nats://unused"), "test")
    connection._replace_client = AsyncMock()
    connection._on_closed()
    connection._on_closed()
    await asyncio.wait(connection._recovery._running)
    assert connection._replace_client.await_count == 1
