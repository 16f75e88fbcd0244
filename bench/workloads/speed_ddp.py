"""The DDP script of `bench/throughput.py`, which accumulates gradients with `no_sync`.

The model, data, micro-batches and global batch are the same as for reknit. Each of W workers
computes slots / W micro-batches per step.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
from collections.abc import Iterator

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from models import WORKLOADS
from step_log import StepLog
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, DistributedSampler
from warmup import leave_cpu_to_standbys


def endless(
    data: Dataset[tuple[Tensor, ...]], micro_batch: int, rank: int, size: int
) -> Iterator[list[Tensor]]:
    """Yield this rank's micro-batches, epoch after epoch, shuffled."""
    sampler: DistributedSampler[tuple[Tensor, ...]] = DistributedSampler(data, size, rank, seed=0)
    loader = DataLoader(data, micro_batch, sampler=sampler, drop_last=True)
    epoch = 0
    while True:
        sampler.set_epoch(epoch)
        yield from loader
        epoch += 1


def work(rank: int, args: argparse.Namespace) -> None:
    """Train as one rank until killed."""
    torch.set_num_threads(1)
    dist.init_process_group(
        "gloo", init_method=f"file://{args.directory}/store", rank=rank, world_size=args.workers
    )
    workload = WORKLOADS[args.model]
    bare = workload.model()
    optimizer = torch.optim.SGD(bare.parameters(), lr=0.01, momentum=0.9)
    model = DistributedDataParallel(bare)
    if args.fp16_hook:
        model.register_comm_hook(None, fp16_compress_hook)
    batch = args.batch or workload.batch
    batches = endless(workload.data(), batch // args.slots, rank, args.workers)
    step_log = StepLog(args.directory, f"rank{rank}")
    each = args.slots // args.workers
    for step in itertools.count():
        optimizer.zero_grad()
        for number in range(each):
            last = number == each - 1
            with contextlib.nullcontext() if last else model.no_sync():
                x, y = next(batches)
                (workload.loss(model(x), y) / each).backward()
        optimizer.step()
        step_log.completed(step, 0, each)
        leave_cpu_to_standbys()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("directory")
    parser.add_argument("--model", default="mlp")
    parser.add_argument("--slots", type=int, required=True)
    parser.add_argument("--workers", type=int, required=True)
    parser.add_argument("--rank", type=int, help="run only this rank, instead of all ranks")
    parser.add_argument("--batch", type=int, help="global batch size (default: that of the model)")
    parser.add_argument("--fp16-hook", action="store_true", help="send the gradients in fp16")
    args = parser.parse_args()
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    if args.rank is not None:
        work(args.rank, args)
        return
    mp.spawn(  # type: ignore[attr-defined,no-untyped-call]
        work, args=(args,), nprocs=args.workers
    )


if __name__ == "__main__":
    main()
