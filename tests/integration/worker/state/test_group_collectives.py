"""Tests of reknit's own collectives among real gloo ranks."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch.distributed as dist
import torch.multiprocessing

from harness.waiting import TIMEOUT
from reknit.worker.restart.snapshots.sharing import agree_on_holders
from reknit.worker.state.group import Group
from reknit.worker.state.snapshots.contents import Bucket, Holders

SIZE = 4


class CountingGroup(Group):
    gathered_keys = 0

    def all_gather(self, value: Any, kind: Any) -> list[Any]:
        self.gathered_keys += len(value)
        return super().all_gather(value, kind)


def check_messages(group: Group) -> None:
    values = ["", "a" * 100_000, "b ", "\0"]
    ours = values[group.rank]
    assert group.all_gather(ours, str) == values
    assert group.broadcast(ours, str, source=2) == values[2]
    assert group.scatter(values if group.rank == 0 else [], str) == ours
    assert group.gather(group.rank) == ([b"\0", b"\1", b"\2", b"\3"] if group.rank == 0 else [])
    assert group.first([None, None, 0.0, 1.0][group.rank], float) == 0.0
    assert group.first(None, str) is None


def check_only_changed_buckets_are_exchanged(group: CountingGroup) -> None:
    holders: dict[int, Holders] = {}
    # The first buckets are replicated, sharded in two, and private. The last one splits, and then
    # merges again.
    for step, (variants, expected) in enumerate([(1, 2), (1, 0), (4, 1), (4, 0), (1, 1), (1, 0)]):
        counts = [1, 2, 4, variants]
        buckets = [
            Bucket(index, 100 * step + 10 * index + group.rank % count, [])
            for index, count in enumerate(counts)
        ]
        group.gathered_keys = 0
        holders = agree_on_holders(buckets, holders, group, number=step)
        assert group.gathered_keys == expected
        assert [one.rank_count for one in holders.values()] == [SIZE // count for count in counts]


def check_only_identical_buckets_are_shared(group: Group) -> None:
    generator = random.Random(0)
    variants: list[list[int | None]] = [[0] * SIZE for _ in range(6)]
    holders: dict[int, Holders] = {}
    for step in range(20):
        for row in variants:
            row[generator.randrange(SIZE)] = generator.choice([None, 0, 0, 1])
        ours = [row[group.rank] for row in variants]
        buckets = [
            Bucket(64 * index, 10 * index + one, [])
            for index, one in enumerate(ours)
            if one is not None
        ]
        holders = agree_on_holders(buckets, holders, group, number=step)
        segments = group.all_gather(
            {one.key: holders[one.id].segment for one in buckets}, dict[int, int]
        )
        for one in buckets:
            ranks = [
                rank
                for rank in range(SIZE)
                if segments[rank].get(one.key) == holders[one.id].segment
            ]
            assert holders[one.id] == Holders.of(ranks, group.rank)


def run_rank(rank: int, store: str) -> None:
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=SIZE)
    group = CountingGroup()
    check_messages(group)
    check_only_changed_buckets_are_exchanged(group)
    check_only_identical_buckets_are_shared(group)
    group.exit_barrier()


@pytest.mark.slow
def test_ranks_exchange_messages_and_agree_on_shared_buckets(tmp_path: Path) -> None:
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[3]), "GLOO_SOCKET_IFNAME": "lo"}
    subprocess.run(
        [sys.executable, __file__, tmp_path / "store"], env=env, check=True, timeout=TIMEOUT
    )


if __name__ == "__main__":
    torch.multiprocessing.start_processes(run_rank, (sys.argv[1],), SIZE, start_method="fork")
