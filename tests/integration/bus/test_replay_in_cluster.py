"""Tests reading the event log from a cluster whose leader changes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest

from harness.clusters import Cluster
from harness.waiting import TIMEOUT
from reknit.bus import jetstream
from reknit.bus.connection import Connection, RequestError
from support.buses import joined, numbered


@pytest.mark.slow
async def test_former_leader_is_not_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A former leader that was restarting reported an empty log, so a joining worker never learned
    the membership.
    """
    with Cluster(tmp_path) as cluster:
        await cluster.formed()
        async with joined(
            msgspec.structs.replace(cluster.endpoint, replicas=3), timeout=TIMEOUT
        ) as bus:
            await bus.publish("job", numbered(1), timeout=TIMEOUT)
            await cluster.wait_until_replicated()
            former, lock = await cluster.leader(), asyncio.Lock()
            create = jetstream._create_consumer

            async def change_leader_then_call(
                connection: Connection, *args: Any, **options: Any
            ) -> dict[str, Any]:
                async with lock:
                    while await cluster.leader() == former:
                        await jetstream.call(
                            connection, f"STREAM.LEADER.STEPDOWN.{bus.event_log_id}"
                        )
                return await create(connection, *args, **options)

            monkeypatch.setattr(jetstream, "_create_consumer", change_leader_then_call)
            with pytest.raises(RequestError):
                await jetstream.replay(
                    bus._connection, bus.event_log_id, ["reknit.job.>"], 1, lambda _: None
                )
