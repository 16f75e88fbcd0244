"""Tests for the digests and the memory budget of a rank's snapshots."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Collection, Iterator

import pytest
import torch

from reknit._utils import memfd
from reknit.config.child_process_env import Endpoint, RunContext
from reknit.network.links.listener import Identity, Listener
from reknit.worker.process.agent_channel import Attached
from reknit.worker.restart.snapshots.replicated import ReplicatedSnapshots
from reknit.worker.state.group import Group
from reknit.worker.state.items.capture import capture
from reknit.worker.state.items.items import Items
from reknit.worker.state.snapshots import protocol
from reknit.worker.state.snapshots.contents import WrittenPart
from reknit.worker.state.snapshots.journal import Journal
from reknit.worker.state.snapshots.memory import SnapshotFile
from reknit.worker.state.snapshots.parts import Part, PartCopy, SnapshotId, StepDigests
from reknit.worker.state.snapshots.sources import MemorySource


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

    with contextlib.closing(Listener(Identity("j", "b", "s"))) as listener:
        listener.serve(protocol.PURPOSE, serve)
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
        size for size in range(2**19, 2**21, 1000) if not memory.place(size, leaving=False)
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


def take(
    memory: ReplicatedSnapshots,
    step: int,
    size: int = 64,
    *,
    in_use: Collection[SnapshotId] = (),
) -> WrittenPart | None:
    values = {"weight": torch.full((size,), step, dtype=torch.uint8)}
    header = Part(step=step, rank=0, world_size=1)
    contents = memory.divide(capture(Items(values), values), b"", header)
    if not memory.place(contents.part.size, leaving=False):
        return None
    file = memory.reserve(contents, in_use=in_use, can_postpone=False)
    written = memory.write(contents, file, blocks=True)
    assert memory.confirm() == step
    return written


def test_older_snapshot_is_overwritten_unless_it_is_in_use(memory: ReplicatedSnapshots) -> None:
    written = list(filter(None, (take(memory, step, in_use=[(1, 2)]) for step in (1, 2, 3, 4))))
    assert [one.data[0] for one in written] == [3, 2, 3, 4]
    assert [one.part.previous for one in written] == [None, (1, 1), (1, 2), (1, 3)]


def test_further_slow_checkpoints_need_no_further_file(memory: ReplicatedSnapshots) -> None:
    """Each checkpoint reads its snapshot until the next one starts."""
    written = [take(memory, step, in_use=[(1, step - step % 3)]) for step in range(1, 13)]
    assert len({one.data.ctypes.data for one in written}) == 3


def test_no_snapshot_is_stored_once_the_budget_is_exceeded(memory: ReplicatedSnapshots) -> None:
    take(memory, 1)
    assert take(memory, 2, 2**21) is None
    assert take(memory, 3) is None
    assert (memory.latest, memory.fits) == ((1, 1), False)


def test_saver_replaces_a_copy_with_damaged_metadata(memory: ReplicatedSnapshots) -> None:
    written = take(memory, 1)
    assert written is not None
    part = written.part
    files = {name: SnapshotFile(memfd.create(name)) for name in ("damaged", "intact")}
    for file in files.values():
        file.allocate(part.size)[:] = written.data
    files["damaged"].allocate(part.size)[part.description_offset] ^= 1

    context = RunContext(endpoint=Endpoint(url=""), job="j", run="r", node="a", secret="s")
    copies = [PartCopy(part=part, name=name, node="a", address="", last_step=1) for name in files]
    descriptors = {name: file.descriptor for name, file in files.items()}
    with contextlib.closing(MemorySource(copies, descriptors, context)) as source:
        assert bytes(source.read_part(part).data) == bytes(written.data)
