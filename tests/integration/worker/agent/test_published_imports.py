"""An agent publishes the import record only after the script has finished its imports."""

from __future__ import annotations

import socket

from reknit.config.child_process_env import AgentContext, Endpoint
from reknit.events import Event
from reknit.worker.agent.import_records import StandbyRole
from reknit.worker.agent.standbys import AgentCallbacks, Standbys
from reknit.worker.process.preloading import channel
from support.buses import until


async def test_attempt_that_is_stopped_during_its_imports_publishes_no_record() -> None:
    published: list[Event] = []
    context = AgentContext(
        endpoint=Endpoint(url=""),
        mode="restart",
        job="j",
        run="r",
        node="a",
        nproc=1,
        script="train.py",
        log_dir="",
    )
    host = AgentCallbacks(
        fork=None,
        start_forkserver=lambda _: None,
        is_forkserver_ready=lambda _: False,
        publish=published.append,
        report=print,
    )
    standbys = Standbys(context, host)

    async def attempt(*messages: channel.StartedUp, inherits: tuple[str, ...]) -> None:
        agent, rank = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with agent, rank:
            standbys.start_recording("a-0", StandbyRole(), agent, publish=True)
            for message in (*messages, channel.ModulesInherited(inherits)):
                channel.send(rank, message)
            await until(lambda: standbys.shared_modules == inherits, "the messages")

    await attempt(inherits=("numpy", "torch"))
    standbys.keep_only(lambda _worker: False)
    await standbys.maintain(lambda: 1, 1)
    assert not published

    await attempt(channel.StartedUp(), inherits=("numpy", "torch", "reknit"))
    await standbys.maintain(lambda: 1, 1)
    assert len(published) == 1
