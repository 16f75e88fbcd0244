"""Tests for the notifications that ranks receive about their node's saver."""

import asyncio
from unittest import mock

from reknit.worker.agent.ranks import Ranks
from reknit.worker.agent.saver import GroupSaver
from reknit.worker.agent.snapshot_store import SnapshotStore
from reknit.worker.process.agent_channel import SaverChanged
from reknit.worker.state.save_requests import SaverGroup


async def test_ranks_are_notified_if_a_save_raises() -> None:
    error = RuntimeError("unexpected")
    processes = mock.Mock(fork_with_torch=mock.AsyncMock(side_effect=error))
    ranks = mock.Mock(Ranks)
    saver = GroupSaver(
        mock.sentinel.context, mock.Mock(SnapshotStore), processes, mock.sentinel.job, ranks
    )

    task = saver._start(SaverGroup(("a",), "", after_failure=False), listener=None)
    await asyncio.wait([task])
    assert task.exception() is error
    assert ranks.broadcast.mock_calls == [
        mock.call(SaverChanged("running")),
        mock.call(SaverChanged("failed")),
    ]
