"""The roles of a node's workers can change while the agent forks their standbys."""

from __future__ import annotations

import asyncio
import signal
import socket
from unittest import mock

from reknit.config.child_process_env import AgentContext, Endpoint
from reknit.worker.agent.import_records import StandbyRole
from reknit.worker.agent.standbys import AgentCallbacks, Standbys
from reknit.worker.process.preloading import channel
from reknit.worker.process.preloading.record import TORCH
from support.buses import until

CONTEXT = AgentContext(
    endpoint=Endpoint(url=""),
    mode="restart",
    job="j",
    run="r",
    node="a",
    nproc=2,
    script="train.py",
    log_dir="",
    preload_packages="psutil",
)


async def test_worker_that_is_replaced_during_a_fork_gets_no_standby() -> None:
    forked = []

    async def fork(worker: str, *_: object) -> None:
        forked.append(worker)
        standbys.take("a-1", None, channel.Activate("", low_priority=False))
        raise OSError

    callbacks = AgentCallbacks(
        fork=fork,
        start_forkserver=lambda _: None,
        is_forkserver_ready=lambda _: True,
        publish=print,
        report=print,
    )
    standbys = Standbys(CONTEXT, callbacks)
    for worker in ("a-0", "a-1"):
        agent, rank = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with agent, rank:
            standbys.start_recording(worker, StandbyRole(), agent)
            channel.send(rank, channel.StartedUp())
            channel.send(rank, channel.ModulesInherited(TORCH))
    await until(lambda: standbys.shared_modules == TORCH, "the messages")

    await standbys.maintain(lambda: 1 << 40, 1 << 40)
    assert forked == ["a-0"]


async def test_standby_is_killed_when_its_activation_cannot_be_sent() -> None:
    child = await asyncio.create_subprocess_exec("cat", stdin=asyncio.subprocess.PIPE)
    agent, standby = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with agent, standby:
        fork = mock.AsyncMock(return_value=mock.Mock(handle=child, imports=agent))
        standbys = Standbys(CONTEXT, mock.Mock(fork=fork))
        await standbys._start("a-0", StandbyRole(), ())
        oversized = channel.Activate("x" * 2**20, low_priority=False)
        assert standbys.take("a-0", None, oversized) is None
    assert await child.wait() == -signal.SIGKILL
