"""Tests that a cancelled fork leaves no process behind."""

import asyncio
from unittest import mock

from reknit.worker.agent.process_factory import ProcessFactory


def test_saver_of_a_cancelled_fork_is_killed() -> None:
    factory = mock.Mock(lock=asyncio.Lock())

    async def cancel_during_fork() -> None:
        caller = asyncio.create_task(ProcessFactory.fork_saver(factory, lambda: None))
        factory.recover_forkserver_locked = mock.AsyncMock(side_effect=caller.cancel)
        await asyncio.wait([caller])
        assert caller.cancelled()
        async with factory.lock:
            await asyncio.sleep(0)  # The callbacks of the completed fork run next.

    asyncio.run(cancel_during_fork())
    factory._forkserver.fork_with_torch.return_value.kill.assert_called_once()


def test_store_is_not_forked_when_the_guard_has_died() -> None:
    factory = mock.Mock(lock=asyncio.Lock())
    factory._forkserver.is_guard_alive.return_value = False
    asyncio.run(ProcessFactory._fork_store(factory, mock.sentinel.listener, print))
    factory._forkserver.fork_with_torch.assert_not_called()
