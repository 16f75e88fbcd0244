"""The data that the ranks exchange for reknit, and the time that each rank needs to process it.

Real processes run the real collectives over gloo at two world sizes, and the results are
extrapolated linearly. The bytes are those of all tensors that a rank passes to `torch.distributed`.
An all-reduce transfers them about twice.
"""

from __future__ import annotations

import contextlib
import functools
import io
import multiprocessing
import os
import random
import socket
import tempfile
import time
import timeit
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import torch
import torch.distributed as dist
from msgspec.structs import replace
from torch.nn.parallel import DistributedDataParallel

from reknit._utils import memfd
from reknit.checkpoint.description import StoredTensor
from reknit.config.child_process_env import Endpoint, RunContext
from reknit.worker.process.agent_channel import Attached
from reknit.worker.restart.checks.guard import NumericalGuard
from reknit.worker.restart.checks.resume_check import ResumeCheck
from reknit.worker.restart.snapshots.placement import NodeDemand, place_replicas
from reknit.worker.restart.snapshots.replicated import ReplicatedSnapshots
from reknit.worker.restart.snapshots.sharing import agree_on_holders, find_holders, make_buckets
from reknit.worker.state.group import Group
from reknit.worker.state.items.items import Items
from reknit.worker.state.snapshots import protocol
from reknit.worker.state.snapshots.contents import Bucket, Holders
from reknit.worker.state.snapshots.journal import Journal
from reknit.worker.state.snapshots.memory import SnapshotFile
from reknit.worker.state.snapshots.parts import (
    Part,
    PartCopy,
    StepDigests,
    assign_writers,
    complete_snapshots,
    slices_by_segment,
)

from . import model
from .cost import Cost

RANKS = 4096
_SIZES = 16, 24
_RANKS_PER_NODE = 8
_RECORDED_STEPS = 1000  # A journal is nearly full.
_LINEAR = 3  # The largest acceptable growth of the time per rank. Quadratic time gives 8.

_Counts = dict[tuple[str, int], int]
"""Bytes by the name and the target of a cost."""


class _Meter:
    """Counts the bytes of the tensors that this process passes to collectives."""

    def __init__(self) -> None:
        self.counts: _Counts = {}
        self._bytes = 0
        for name in ("all_reduce", "all_gather", "broadcast", "gather", "scatter"):
            setattr(dist, name, functools.partial(self._call, getattr(dist, name)))

    @contextlib.contextmanager
    def counting(self, name: str, *, target: int) -> Iterator[None]:
        self._bytes = 0
        yield
        assert self._bytes, f"no collective was counted for {name}"
        self.counts[name, target] = self._bytes

    def _call(self, collective: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        for argument in args:
            values = argument if isinstance(argument, list) else [argument]
            self._bytes += sum(value.nbytes for value in values if isinstance(value, torch.Tensor))
        return collective(*args, **kwargs)


def _buckets(rank: int, shards: int, step: int) -> list[Bucket]:
    """Return the buckets of the model, and of a tensor that differs on each rank."""
    values = random.Random(f"{rank % shards} {step}")
    # Sharding over all ranks must give the tensor sizes, and thus the buckets, of the large job.
    described = model.description(rank % shards, RANKS if shards > _RANKS_PER_NODE else shards)
    tensors = [replace(one, checksum=values.getrandbits(64)) for one in described.tensors]
    return make_buckets(
        [*tensors, StoredTensor("generator", "uint8", (5056,), "cpu", 5056, rank + step)]
    )


def _snapshot_files(node: int, size: int) -> dict[str, SnapshotFile]:
    """Return a node's files without their data: two snapshots, and as many replicas."""
    files = {}
    values = random.Random(node)
    for index in range(2 * _RANKS_PER_NODE):
        rank = (node * _RANKS_PER_NODE + index) % size
        part, _ = model.part(rank, size, layers=1)
        slices = tuple(replace(one, segment=values.getrandbits(64)) for one in part.slices)
        for number in protocol.FILE_NUMBERS:
            file = SnapshotFile(memfd.create("snapshot"))
            varied = replace(
                part,
                description_digest=values.getrandbits(64),
                seconds_since_previous=values.random(),
            )
            file.seal(replace(varied, snapshot=(1, number), slices=slices))
            journal = Journal(file.mapping, part.step)
            for step in range(_RECORDED_STEPS if index < _RANKS_PER_NODE else 0):
                journal.record(
                    part.step + step,
                    StepDigests(*(values.getrandbits(64) for _ in range(8))),
                )
            files[protocol.file_name(1, rank, number)] = file
    return files


def _run_rank(store: str, size: int, rank: int) -> _Counts:
    node, local_rank = divmod(rank, _RANKS_PER_NODE)
    os.environ.update(LOCAL_RANK=str(local_rank), GLOO_SOCKET_IFNAME="lo")
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=size)
    group = Group()
    agent, _agent_end = socket.socketpair()
    context = RunContext(
        endpoint=Endpoint(url=""),
        job="j",
        run="r",
        node=f"gpu-node-{node:04}",
        snapshot_memory=2**20,
    )
    files = _snapshot_files(node, size) if local_rank == 0 else {}
    paths = {name: f"/proc/self/fd/{file.descriptor}" for name, file in files.items()}
    attached = Attached(2, paths, f"10.100.100.{node}:40000", 0, 0.0)
    items = Items({"model": DistributedDataParallel(torch.nn.Linear(2, 2))})
    guard = NumericalGuard(
        group, agent, attached, confirm_reads=lambda: None, before_rollback=lambda: None
    )
    guard.start_training(items)
    meter = _Meter()

    with meter.counting("to find the snapshots after a restart", target=1_500_000):
        memory = ReplicatedSnapshots(group, agent, attached, context)
    assert len(complete_snapshots(memory.inherited.copies)) == len(protocol.FILE_NUMBERS)
    for layout, shards in {"FSDP": size, "HSDP": _RANKS_PER_NODE, "DDP": 1}.items():
        holders: dict[int, Holders] = {}
        for step, (which, target) in enumerate([("the first", 6_000_000), ("each further", 8000)]):
            with meter.counting(
                f"to check, divide and place {which} snapshot with {layout}", target=target
            ):
                guard.scan_tensors({})
                guard.roll_back_if_faulty(step)
                holders = agree_on_holders(
                    _buckets(rank, shards, step), holders, group, number=step
                )
                assert memory.place(shards * 10**7 + step * rank, leaving=False)
            assert {one.rank_count for one in holders.values()} == {1, size // shards}
    with meter.counting("to agree on an error of 1 kB", target=2000):
        group.first("e" * 1000 if rank else None, str)
    with (
        meter.counting("for the verdict on a resume", target=100_000),
        contextlib.redirect_stderr(io.StringIO()),
    ):
        ResumeCheck(group, agent, attached, context, before_restart=lambda: None).conclude()
    group.exit_barrier()
    return meter.counts


def _count_bytes(size: int) -> _Counts:
    """Return the highest count of any rank."""
    context = multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory() as directory, ProcessPoolExecutor(size, context) as pool:
        ranks = list(
            pool.map(functools.partial(_run_rank_or_exit, f"{directory}/store", size), range(size))
        )
    return {cost: max(counts[cost] for counts in ranks) for cost in ranks[0]}


def _run_rank_or_exit(store: str, size: int, rank: int) -> _Counts:
    try:
        return _run_rank(store, size, rank)
    except Exception:  # noqa: BLE001
        traceback.print_exc()
        os._exit(1)  # The pool then terminates the ranks that wait for this one.


def _decisions(size: int) -> dict[str, Callable[[], object]]:
    """Return the pure functions whose input has all ranks.

    Each node has one rank, which is the worst case.
    """
    nodes = [
        NodeDemand(f"n{rank}", 1, 100, ("", "a" if rank % 4 else "b", ""), rank % 3 == 0)
        for rank in range(size)
    ]
    template, _ = model.part(0, size, layers=1)
    parts: list[Part] = [replace(template, rank=rank) for rank in range(size)]
    copies = [
        PartCopy(part=part, name="", node=f"n{part.rank}", address="", last_step=0)
        for part in parts
    ]
    buckets = _buckets(0, 1, 0)
    keys = [[bucket.key for bucket in buckets]] * size
    return {
        "place replicas in unequal zones while nodes leave": lambda: place_replicas(nodes),
        "find the ranks with identical tensors": lambda: find_holders(buckets, keys, 0),
        "select and locate a snapshot": lambda: (
            complete_snapshots(copies),
            assign_writers(copies),
            slices_by_segment(parts),
        ),
    }


def _seconds_per_rank(size: int) -> dict[str, float]:
    return {
        name: min(timeit.repeat(decide, timer=time.process_time, repeat=5, number=RANKS // size))
        / RANKS
        for name, decide in _decisions(size).items()
    }


def measure() -> list[Cost]:
    """Return the costs of this topic."""
    # This imports the compiler, which DDP would otherwise import in each rank.
    torch.compiler.reset()
    costs = []
    small, large = map(_count_bytes, _SIZES)
    for (name, target), count in large.items():
        per_rank = max(0, count - small[name, target]) / (_SIZES[1] - _SIZES[0])
        value = round(count + per_rank * (RANKS - _SIZES[1]))
        costs.append(
            Cost(
                f"Bytes that one of {RANKS:,} ranks exchanges {name}",
                value,
                target,
                extrapolated=True,
            )
        )
    before = _seconds_per_rank(RANKS // 8)
    for name, seconds in _seconds_per_rank(RANKS).items():
        cost = f"CPU time per rank to {name}, at {RANKS:,} ranks relative to {RANKS // 8}"
        costs.append(Cost(cost, round(seconds / before[name], 2), _LINEAR))
    return costs
