"""Tests for failures that a real broker cannot produce on demand."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import nats.errors
import pytest

from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.connection import Connection, Forbidden
from reknit.bus.consumer_delivery import receive_pulled
from reknit.bus.jetstream import JetStreamError
from reknit.bus.stream_setup import StreamSetup
from reknit.bus.streams import EVENT_LOG


async def upgrade_stream_without_subjects(call: AsyncMock) -> None:
    setup = StreamSetup(
        Mock(clustered=True, login=None),
        Mock(call=call),
        EVENT_LOG,
        requested_replicas=None,
        duplicate_window=1.0,
        known_name=lambda: None,
    )
    config = {
        "name": "S",
        "description": EVENT_LOG.description,
        "subjects": ["extra"],
        "num_replicas": 1,
    }
    await setup.upgrade({"config": config})


async def test_adding_subjects_keeps_the_replica_count_of_the_creator() -> None:
    call = AsyncMock()
    await upgrade_stream_without_subjects(call)
    assert call.call_args.args[1]["num_replicas"] == 1


async def test_failure_to_add_subjects_is_raised_despite_an_extra_subject() -> None:
    with pytest.raises(JetStreamError):
        await upgrade_stream_without_subjects(AsyncMock(side_effect=JetStreamError({})))


async def test_denied_read_leaves_no_callback() -> None:
    connection = Mock(on_lost=[], subscribe=AsyncMock(side_effect=Forbidden("denied")))
    with pytest.raises(Forbidden):
        await receive_pulled(connection, "consumer", 1, lambda _: None)
    assert connection.on_lost == []


async def test_failure_to_resubscribe_is_retryable() -> None:
    connection: Any = Connection("nats://unused", "", "", "test")
    connection._connect_client = AsyncMock()
    connection._subscribers.add(
        Mock(activate=AsyncMock(side_effect=nats.errors.ConnectionClosedError))
    )
    with pytest.raises(ControlPlaneUnreachable):
        await connection._connect(60.0)


async def test_only_one_task_replaces_the_client() -> None:
    connection: Any = Connection("nats://unused", "", "", "test")
    connection._supervisor._recreate_client = AsyncMock()
    await connection._on_closed()
    first = connection._supervisor._recreation
    await connection._on_closed()
    await asyncio.wait({first, connection._supervisor._recreation})
    assert connection._supervisor._recreate_client.await_count == 1
