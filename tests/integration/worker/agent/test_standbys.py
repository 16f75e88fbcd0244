"""When an agent publishes the script's imports, and when it starts and stops standbys."""

import os
from collections.abc import AsyncIterator
from contextlib import ExitStack
from unittest import mock

import pytest

from reknit._utils import msgpack_codec
from reknit.config.child_process_env import AgentContext, Endpoint
from reknit.events import ImportsRecorded
from reknit.worker.agent.decision.actions import Fork
from reknit.worker.agent.processes import Process, Processes
from reknit.worker.agent.standbys import Role, Standbys
from reknit.worker.process import agent_channel
from reknit.worker.process.preloading import channel
from reknit.worker.process.preloading.record import SHARED, TORCH, Import, ImportRecord
from reknit.worker.process.script_runner import WorkerSpec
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
    memory_bytes=100,
)
STARTUP = channel.Imported(Import("psutil", resident_bytes=20)), channel.StartedUp()


class Node(Processes):
    """Standbys with real channels, but without processes."""

    def __init__(self) -> None:
        super().__init__(CONTEXT, mock.Mock(), mock.Mock())
        self.standbys = Standbys(CONTEXT, self, mock.Mock())
        self.sockets = ExitStack()
        self.free = 100
        self.forked: list[mock.Mock] = []
        self.during_fork = mock.AsyncMock()

    def share(self, modules: object) -> None:
        pass

    def available_memory(self) -> int:
        return self.free

    async def fork(self, spec: WorkerSpec, inherited: object) -> Process:
        ours, _ = map(self.sockets.enter_context, agent_channel.pair())
        process = mock.Mock(worker=spec.worker, pid=os.getpid(), imports=ours)
        if spec.standby:
            self.forked.append(process)
            await self.during_fork()
        return process

    async def run_script(self, worker: str, *messages: channel.Message) -> None:
        ours, theirs = agent_channel.pair()
        with ours, theirs:
            self.standbys.record(mock.Mock(worker=worker, imports=ours), Role(), publish=True)
            for message in messages:
                channel.send(theirs, message)
            await until(lambda: not agent_channel.has_message(ours), "the messages")

    async def maintain(self) -> None:
        await self.standbys.maintain({"a-0", "a-1"})


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    node = Node()
    with node.sockets:
        yield node
        node.standbys.close()


async def test_attempt_that_is_stopped_during_its_imports_publishes_no_record(node: Node) -> None:
    await node.run_script("a-0", STARTUP[0])
    assert not node.standbys.take_publication()
    await node.standbys.maintain(())
    assert not node.standbys.take_publication()

    await node.run_script("a-0", *STARTUP)
    assert node.standbys.take_publication()
    assert not node.standbys.take_publication()


async def test_imports_after_a_long_setup_reach_the_forkservers_of_all_nodes(node: Node) -> None:
    spare = Node().standbys
    for shared in (TORCH, SHARED):
        imported = channel.Imported(Import(shared[-1], shared=shared))
        await node.run_script("a-0", imported, channel.StartedUp())
        publication = node.standbys.take_publication()
        assert publication
        for standbys in (node.standbys, spare):
            standbys.on_event(publication)
            assert standbys.shared_modules == shared


async def test_only_imports_of_all_publishing_nodes_are_preloaded(node: Node) -> None:
    for name, shared in (("first", SHARED), ("last", TORCH), ("first", SHARED)):
        imports = msgpack_codec.encode(ImportRecord(shared=shared))
        node.standbys.on_event(ImportsRecorded(run="r", node=name, imports=imports))
    assert node.standbys.shared_modules == TORCH


async def test_worker_that_is_replaced_during_a_fork_gets_no_standby(node: Node) -> None:
    for worker in ("a-0", "a-1"):
        await node.run_script(worker, *STARTUP)
    node.during_fork = lambda: node.standbys.take_or_fork(Fork("a-1", 1, 1, 0), 2)
    await node.maintain()
    assert [process.worker for process in node.forked] == ["a-0"]


@pytest.mark.parametrize("is_too_large", [False, True])
async def test_standby_is_killed_when_its_activation_cannot_be_sent(
    node: Node, is_too_large: bool
) -> None:
    await node.run_script("a-0", *STARTUP)
    await node.maintain()
    (standby,) = node.forked
    trace = "x" * 2**20 if is_too_large else ""
    process = await node.standbys.take_or_fork(Fork("a-0", 1, 1, 0), 2, trace)
    assert (process is not standby) == standby.kill.called == is_too_large


@pytest.mark.parametrize(("free", "is_off"), [([29], True), ([30, 5], False), ([30, 4], True)])
async def test_standbys_leave_a_reserve_of_memory(
    node: Node, free: list[int], is_off: bool
) -> None:
    await node.run_script("a-0", *STARTUP)
    for amount in free:
        node.free = amount
        await node.maintain()
    assert (node.standbys.status == "off") == is_off


@pytest.mark.parametrize("is_resizing", [False, True])
async def test_standby_is_replaced_once_further_imports_have_ended(
    node: Node, is_resizing: bool
) -> None:
    async def send(*messages: channel.Message) -> None:
        for message in messages:
            channel.send(theirs, message)
        await until(lambda: not agent_channel.has_message(ours), "the messages")
        await node.maintain()

    ours, theirs = map(node.sockets.enter_context, agent_channel.pair())
    node.standbys.record(mock.Mock(worker="a-0", imports=ours), Role())
    await send(*STARTUP)
    (standby,) = node.forked
    node.standbys.plan_roles({"a-0": Role()} if is_resizing else None)
    await send(channel.Imported(Import("rich")))
    assert not standby.kill.called
    await send(channel.StartedUp())
    assert standby.kill.called is not is_resizing
