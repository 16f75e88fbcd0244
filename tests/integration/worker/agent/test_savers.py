"""Tests which nodes save which snapshots before their agents exit.

The agents' connections and the savers' processes are real, but a saver only records its request.
"""

from __future__ import annotations

import contextlib
import json
import multiprocessing
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from harness.waiting import TIMEOUT
from reknit._utils import memfd
from reknit._utils.errors import CheckpointError
from reknit.config.child_process_env import AgentContext, Endpoint
from reknit.events import CheckpointCommitted, CheckpointRestored, Member, WorldChanged
from reknit.worker.agent import saver
from reknit.worker.agent.decision.ring_snapshot import RingSaveStatus
from reknit.worker.agent.snapshot_store import SnapshotStore
from reknit.worker.process import agent_channel
from reknit.worker.state.save_requests import GroupSave
from reknit.worker.state.snapshots.memory import SnapshotFile
from reknit.worker.state.snapshots.parts import Part


def committed(step: int) -> CheckpointCommitted:
    return CheckpointCommitted(checkpoint=f"r-g1n{step}", step=step, path="", bytes=1, seconds=0.0)


def record_request(request: GroupSave, agent: socket.socket) -> None:
    """Run in a saver's process. A file named `fault` makes the save fail."""
    directory = Path(request.context.checkpoint_dir)
    record = {
        "group": "".join(request.group.nodes),
        "serves_store": request.listener is not None,
        "after_failure": request.group.after_failure,
        "files": sorted(request.attached.files),
    }
    with (directory / request.context.node).open("a") as file:
        print(json.dumps(record), file=file)
    if (directory / "fault").exists():
        if (directory / "fault").read_text() == "crash":
            os._exit(1)
        raise CheckpointError("the disk is full")
    agent_channel.send(agent, agent_channel.CheckpointEnded(committed(1)))


class Node:
    """An agent's saver and snapshots. This object stands in for the rest of the agent."""

    event_log = ""
    running = ("w",)

    def __init__(
        self, name: str, mode: Any, directory: Path, cleanup: contextlib.ExitStack
    ) -> None:
        context = AgentContext(
            endpoint=Endpoint(url=""),
            job="j",
            run="r",
            node=name,
            mode=mode,
            nproc=1,
            script="",
            secret="s",
            max_nodes=4,
            checkpoint_dir=str(directory),
        )
        self.name = name
        self.events: list[object] = []
        self.statuses: list[str] = []
        self.world = ring_of(name)
        self.status = RingSaveStatus("r")
        self.store = SnapshotStore(context)
        self._records = directory / name
        self._cleanup = cleanup
        cleanup.callback(self.store.close)
        agent: Any = self
        self.saver: Any = (
            saver.RingSaver(context, self.store, agent, agent, self.status)
            if mode == "ring"
            else saver.GroupSaver(context, self.store, agent, agent, agent)
        )

    def take_snapshot(self, step: int, generation: int = 1) -> None:
        descriptor = memfd.create("snapshot")
        part = Part(step=step, rank=0, world_size=1, snapshot=(generation, step))
        SnapshotFile(os.dup(descriptor)).seal(part)
        self.store.hold(str(step), descriptor)

    def saves(self, field: str) -> list[Any]:
        """Return one field of the request of each saver so far."""
        lines = self._records.read_text().splitlines() if self._records.exists() else []
        return [json.loads(line)[field] for line in lines]

    async def fork_with_torch(self, main: Callable[[], object]) -> Any:
        process = multiprocessing.get_context("fork").Process(target=main)
        process.start()
        self._cleanup.callback(process.join)
        self._cleanup.callback(process.kill)
        return process

    def post(self, event: object, _id: str) -> None:
        self.events.append(event)

    def listen(self) -> socket.socket:
        return socket.create_server(("127.0.0.1", 0))

    def attachment(self) -> object:
        return SimpleNamespace(files=self.store.paths())

    def broadcast(self, message: agent_channel.SaverChanged) -> None:
        self.statuses.append(message.status)

    def report_snapshots(self) -> None:
        pass


Start = Callable[..., list[Node]]


def ring_of(nodes: str) -> WorldChanged:
    members = (Member(worker=node, incarnation=1, node=node, pid=1, address="") for node in nodes)
    return WorldChanged(generation=3, run="r", status="running", members=tuple(members))


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.setattr("reknit.worker.state.saver.save_with_group", record_request)
    monkeypatch.setattr(saver, "_REPLY_TIMEOUT", TIMEOUT)
    monkeypatch.setattr(saver, "_RETRY_WINDOW", TIMEOUT)
    monkeypatch.setattr(saver, "_RETRY_PAUSES", (0.0,))

    def start(names: str, mode: str = "restart") -> list[Node]:
        nodes = [Node(name, mode, tmp_path, cleanup) for name in names]
        if mode == "restart":
            addresses = {node.name: node.store.listen() for node in nodes}
            for node in nodes:
                node.store.peers = agent_channel.Peers(1, addresses)
        return nodes

    with contextlib.ExitStack() as cleanup:
        yield start


# --- Restart mode ---


@pytest.mark.parametrize("first", "bd")
async def test_reachable_nodes_with_a_snapshot_save_it_together_and_once(
    start: Start, first: str
) -> None:
    empty, b, lost, d = start("abcd")
    for node in b, lost, d:
        node.take_snapshot(5)
    lost.store.close()

    for node in sorted([empty, b, d], key=lambda node: node.name != first):
        assert await node.saver.save(after_failure=False) is None
    assert [node.saves("group") for node in (empty, b, lost, d)] == [[], ["bd"], [], ["bd"]]
    assert b.saves("serves_store") + d.saves("serves_store") == [True, False]
    for node in b, d:
        assert (node.statuses, node.events) == (["running", "succeeded"], [committed(1)])


async def test_node_saves_again_only_after_a_new_snapshot_or_a_failure(start: Start) -> None:
    (node,) = start("a")
    for step, after_failure in (5, False), (6, False), (6, True):
        node.take_snapshot(step)
        for _ in range(2):
            assert await node.saver.save(after_failure) is None
    assert node.saves("after_failure") == [False, False, True]


async def test_snapshot_is_not_saved_when_the_ranks_have_restarted_elsewhere(start: Start) -> None:
    a, b = start("ab")
    a.take_snapshot(9)
    b.take_snapshot(5, generation=2)
    assert await a.saver.save(after_failure=False) is None
    assert a.saves("group") == b.saves("group") == []


@pytest.mark.parametrize(("fault", "problem"), [("error", "disk is full"), ("crash", "exited")])
async def test_failed_save_is_retried_and_then_aborted(
    start: Start, tmp_path: Path, fault: str, problem: str
) -> None:
    (node,) = start("a")
    node.take_snapshot(5)
    (tmp_path / "fault").write_text(fault)
    assert problem in await node.saver.save(after_failure=False)
    await node.saver.save(after_failure=False)
    assert node.statuses == ["running", "failed"] * 2
    assert node.store.is_unsaved(after_failure=False)


# --- Ring mode ---


def restored(step: int, *, memory: bool) -> CheckpointRestored:
    return CheckpointRestored(
        run="r", checkpoint="", step=step, worker="w", generation=2, memory=memory
    )


@pytest.mark.parametrize(
    ("members", "event", "files"),
    [
        ("ab", committed(5), [["5", "6"]]),
        ("", committed(5), [["5", "6"]]),
        ("b", committed(5), []),
        ("ab", committed(6), []),
        ("ab", restored(6, memory=True), [["5", "6"]]),
        ("ab", restored(6, memory=False), []),
        ("ab", restored(5, memory=True), [["5"]]),
        ("ab", restored(4, memory=False), []),
    ],
)
async def test_ring_node_saves_only_valid_steps_that_would_be_lost(
    start: Start, members: str, event: Any, files: list[list[str]]
) -> None:
    (node,) = start("a", "ring")
    node.take_snapshot(5)
    node.take_snapshot(6)
    node.world = ring_of(members)
    node.status.observe(event)
    for _ in range(2):
        assert await node.saver.save(after_failure=False) is None
    assert node.saves("files") == files


def test_ring_node_reports_each_unsaved_snapshot_once(start: Start) -> None:
    (node,) = start("a", "ring")
    assert not node.saver.poll(0.0)
    node.take_snapshot(5)
    assert not node.saver.poll(0.0).ranks_are_saving
    assert not node.saver.poll(0.0)
    node.take_snapshot(6)
    node.status.observe(committed(6))
    assert not node.saver.poll(0.0)
