"""Tests for the digests and the memory budget of a rank's snapshots."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterator

import pytest

from reknit._utils import memfd
from reknit.config.child_process_env import Endpoint, RunContext
from reknit.network.links import peer_connection
from reknit.network.links.listener import Listener
from reknit.worker.process.agent_channel import Attached
from reknit.worker.state.group import Group
from reknit.worker.state.snapshots import protocol
from reknit.worker.state.snapshots.memory import SnapshotFile
from reknit.worker.state.snapshots.parts import Part, PartCopy, StepDigests
from reknit.worker.state.snapshots.replicated import Journal, ReplicatedSnapshots


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> Iterator[ReplicatedSnapshots]:
    monkeypatch.setenv("LOCAL_RANK", "0")
    context = RunContext(
        endpoint=Endpoint(url=""), job="j", run="r", node="a", secret="s", snapshot_memory=3
    )
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield ReplicatedSnapshots(Group(), ours, Attached(1, {}, "", 0, 0.0), context)


def test_digests_are_read_from_another_node_while_it_is_available(
    memory: ReplicatedSnapshots,
) -> None:
    part = Part(step=1, rank=0, world_size=1)
    digests = StepDigests(*range(7), has_nan=1)
    file = SnapshotFile(memfd.create("test"))
    file.seal(part)
    Journal(file.mapping, 1).record(2, digests)

    def serve(connection: socket.socket) -> None:
        protocol.serve(connection, print, lambda _: os.dup(file.descriptor), bytes, dict)

    with contextlib.closing(peer_connection.SideServer(protocol.PURPOSE, serve)) as server:
        listener = Listener(
            "j", "b", "s", "127.0.0.1", lambda: server.arrived(listener), share_memory=False
        )
        with contextlib.closing(listener):
            copy = PartCopy(
                part=part,
                name="f",
                node="b",
                address=listener.address,
                last_step=2,
                has_digests=True,
            )
            assert memory.inherited.read_digests(copy) == {2: digests}
    assert memory.inherited.read_digests(copy) == {}


def test_budget_applies_when_a_part_grows_slowly(memory: ReplicatedSnapshots) -> None:
    rejected = next(
        size for size in range(2**19, 2**21, 1000) if not memory.prepare(size, leaving=False)
    )
    assert 2**20 < rejected < 1.03 * 2**20


@pytest.mark.parametrize("trainings", [500, 50_000])
def test_header_can_have_any_size(trainings: int) -> None:
    directories = tuple(os.urandom(100).hex() for _ in range(trainings))
    part = Part(step=1, rank=0, world_size=1, size=64, final_checkpoints=directories)
    file = SnapshotFile(memfd.create("test"))
    file.allocate(part.size)[:] = 7
    file.seal(part)
    assert protocol.read_header(file.descriptor) == part
    assert set(file.allocate(part.size)) == {7}
