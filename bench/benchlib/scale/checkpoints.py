"""The costs of writing and committing a checkpoint of the synthetic model.

Every rank runs the real `Checkpoints` in turn, in a real directory. Only the transport of the
collectives is replaced, and the chunks are sparse files of their real size. The CPU time thus
excludes the tensor data.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import mmap
import os
import socket
import statistics
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import psutil
from msgspec.structs import replace

from benchlib.scale import model
from benchlib.scale.cost import Cost
from reknit._utils import msgpack_codec
from reknit.checkpoint.chunks import file_size
from reknit.checkpoint.directory import read_manifest, write_manifest
from reknit.checkpoint.manifest import MANIFEST
from reknit.config.child_process_env import Endpoint, RunContext
from reknit.worker.process import agent_channel
from reknit.worker.state.checkpoints import writer
from reknit.worker.state.checkpoints.rank_checkpoints import Checkpoints
from reknit.worker.state.checkpoints.step_record import CheckpointRecord
from reknit.worker.state.group import Group
from reknit.worker.state.loss_history import WINDOW, LossHistory
from reknit.worker.state.snapshots.contents import WrittenPart
from reknit.worker.state.snapshots.parts import StepDigests

RANKS = 512
MORE_RANKS = 2048
_ROUNDS = 5
_DIGESTS = StepDigests(*[2**63] * 7)


@dataclasses.dataclass(frozen=True)
class Commit:
    """The costs of one checkpoint."""

    metadata_bytes: int  # Everything that rank 0 has received from the ranks or read from files.
    cpu_seconds: float  # Of all threads of rank 0.
    files: int
    manifest_bytes: int


class _Incomplete(Exception):
    """Some ranks have not reached the all-gather yet."""


class _Rank(Group):
    """A rank that runs alone.

    Each rank runs once to contribute to the all-gather, and then again to complete it.
    """

    def __init__(self, rank: int, size: int, values: dict[int, object]) -> None:
        self.rank = rank
        self.size = size
        self.received_bytes = 0
        self._values = values
        self._messages = (
            [msgpack_codec.encode(value) for value in values.values()] if rank == 0 else []
        )

    def maximum(self, values: Sequence[float]) -> list[float]:
        self.received_bytes += 8 * len(values)
        return list(values)

    def all_gather(self, value: object, kind: Any) -> list[Any]:
        if self.rank not in self._values:
            self._values[self.rank] = value
            raise _Incomplete
        assert value == self._values[self.rank], "the benchmark supports only one all-gather"
        if self.rank != 0:
            return list(self._values.values())
        return [msgpack_codec.decode(message, kind) for message in self._receive(self._messages)]

    def gather(self, value: object) -> list[bytes]:
        return self._receive([msgpack_codec.encode(value)] * self.size)

    def _receive(self, messages: list[bytes]) -> list[bytes]:
        self.received_bytes += sum(4 + len(message) for message in messages)  # Each has a length.
        return messages


def _write_sparse(path: Path, data: memoryview, *_: object, **__: object) -> str:
    with path.open("wb") as file:
        file.truncate(file_size(len(data)))
    return "0" * 32


@contextlib.contextmanager
def _joining_threads() -> Iterator[None]:
    earlier = set(threading.enumerate())
    yield
    for thread in set(threading.enumerate()) - earlier:
        if thread.is_alive():
            thread.join()


def _written_parts(ranks: int, layers: int) -> list[WrittenPart]:
    """Return a part for each rank. All have the sizes of rank 0, which has the largest shards."""
    header = model.part(0, ranks, layers)[0]
    description = model.description(0, ranks, layers)
    untouched = np.frombuffer(
        mmap.mmap(-1, header.size, mmap.MAP_PRIVATE, mmap.PROT_READ), np.uint8
    )
    headers = [replace(header, rank=rank) for rank in range(ranks)]
    headers[0] = replace(header, losses=LossHistory(window=(math.pi,) * WINDOW))
    return [WrittenPart(part, description, untouched) for part in headers]


def _commit(group: _Rank, agent: socket.socket, context: RunContext, part: WrittenPart) -> Commit:
    """Measure rank 0 and undo its commit, but leave the manifests that retention would keep."""
    checkpoints = Checkpoints(group, agent, context)
    read_before = psutil.Process().io_counters().read_chars
    started = time.process_time()
    with _joining_threads():
        checkpoints.start([part])
        assert checkpoints.commit_and_wait()
    record = CheckpointRecord(group, *checkpoints.watch_newest())
    step = part.part.step
    while not record.is_complete:
        step += 1
        with _joining_threads():
            record.add(step, _DIGESTS)
    seconds = time.process_time() - started
    read = psutil.Process().io_counters().read_chars - read_before

    path = Path(context.checkpoint_dir, context.job, checkpoints.newest_directory)
    files = sum(len(names) for _, _, names in os.walk(path))
    result = Commit(group.received_bytes + read, seconds, files, (path / MANIFEST).stat().st_size)
    for step in range(context.checkpoint_keep):
        earlier = replace(
            read_manifest(path), step=step, number=step + 1, checkpoint=f"{context.run}-g1n{step}"
        )
        path.with_name(earlier.directory).mkdir(exist_ok=True)
        write_manifest(path.with_name(earlier.directory), earlier)
    (path / MANIFEST).unlink()
    return result


def save(ranks: int, layers: int = model.LAYERS, rounds: int = _ROUNDS) -> Commit:
    """Save a checkpoint, and return its costs, with the median CPU time of several commits."""
    parts = _written_parts(ranks, layers)
    values: dict[int, object] = {}
    receiver, agent = agent_channel.pair()
    with (
        receiver,
        agent,
        tempfile.TemporaryDirectory(prefix="bench-") as directory,
        mock.patch.dict(os.environ, LOCAL_WORLD_SIZE="8"),
        mock.patch.object(writer, "write_chunk", _write_sparse),
    ):
        context = RunContext(
            endpoint=Endpoint(url=""), job="job", run="run", node="n", checkpoint_dir=directory
        )
        for rank in (*range(ranks), *range(1, ranks)):
            with _joining_threads(), contextlib.suppress(_Incomplete):
                Checkpoints(_Rank(rank, ranks, values), agent, context).start([parts[rank]])
        _, *commits = (
            _commit(_Rank(0, ranks, values), agent, context, parts[0]) for _ in range(1 + rounds)
        )
    return dataclasses.replace(
        commits[-1], cpu_seconds=statistics.median(one.cpu_seconds for one in commits)
    )


def measure() -> list[Cost]:
    """Return the rows of this topic."""
    usual = save(RANKS)
    deeper = save(RANKS, 4 * model.LAYERS, rounds=1)
    wider = save(MORE_RANKS)
    growth = (wider.cpu_seconds / MORE_RANKS) / (usual.cpu_seconds / RANKS)
    metadata = f"Bytes per rank that rank 0 gathers or reads for a checkpoint at {RANKS} ranks"
    return [
        Cost(metadata, usual.metadata_bytes / RANKS, 2000),
        Cost(f"{metadata}, with four times as many tensors", deeper.metadata_bytes / RANKS, 2000),
        Cost(
            f"Rank 0's CPU time per rank at {MORE_RANKS} ranks relative to {RANKS} (1 is linear)",
            growth,
            1.5,
        ),
        Cost(
            f"Files per rank in a checkpoint on a file system at {RANKS} ranks",
            usual.files / RANKS,
            4,
        ),
        Cost(
            f"Bytes per rank in the manifest on a file system at {RANKS} ranks",
            usual.manifest_bytes / RANKS,
            200,
        ),
    ]
