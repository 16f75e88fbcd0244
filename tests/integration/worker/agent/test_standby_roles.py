"""The roles of a node's workers can change while the agent forks their standbys."""

from __future__ import annotations

import socket

from reknit.config.child_process_env import AgentContext, Endpoint
from reknit.worker.agent.import_records import StandbyRole
from reknit.worker.agent.standbys import AgentCallbacks, Standbys
from reknit.worker.process.preloading import channel
from reknit.worker.process.preloading.record import TORCH
from support.buses import until


async def test_worker_that_is_replaced_during_a_fork_gets_no_standby() -> None:
    forked = []

    async def fork(worker: str, *_: object) -> None:
        forked.append(worker)
        standbys.take("a-1", None)
        raise OSError

    context = AgentContext(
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
    callbacks = AgentCallbacks(
        fork=fork,
        start_forkserver=lambda _: None,
        is_forkserver_ready=lambda _: True,
        publish=print,
        report=print,
    )
    standbys = Standbys(context, callbacks)
    for worker in ("a-0", "a-1"):
        agent, rank = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with agent, rank:
            standbys.start_recording(worker, StandbyRole(), agent)
            channel.send(rank, channel.StartedUp())
            channel.send(rank, channel.ModulesInherited(TORCH))
    await until(lambda: standbys.shared_modules == TORCH, "the messages")

    await standbys.maintain(lambda: 1 << 40, 1 << 40)
    assert forked == ["a-0"]
