"""The balance benchmark's training script: each worker enters the control group that holds it to its part of a core.

Or it waits for each sample, as for an accelerator, the last of three workers three times as long. The same under
`reknit run` and, with `--ddp`, under torchrun. Notes each completed step; at the end each worker of reknit writes the
sha256 of its state.
"""

from __future__ import annotations

import argparse
import itertools
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from diary import Diary
from exact_net import sha256
from models import WORKLOADS
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import reknit

BATCH = 96
"""Samples of a step in all."""


def enter(groups: str, number: int) -> None:
    """From here on this process has no more than its part of a core."""
    if groups:
        (Path(groups.split(",")[number]) / "cgroup.procs").write_text(str(os.getpid()))


def with_reknit(args: argparse.Namespace) -> None:
    workload = WORKLOADS[args.model]
    model = workload.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    with reknit.join() as ring:
        number = int(ring.id.rpartition("-")[2])
        enter(args.groups, number)
        ring.track(model=model, optimizer=optimizer)
        diary = Diary(args.folder, ring.id)
        for step in ring.steps(workload.data(), micro_batch=BATCH // args.slots, slots=args.slots, steps=args.steps):
            computed = 0
            for x, y in step:
                step.backward(workload.loss(model(x), y))
                time.sleep(args.elsewhere * len(x) * (3 if number == 2 else 1))
                computed += 1
            optimizer.step()
            diary.completed(step.index, step.generation, computed)
        final = Path(args.folder) / f"{ring.id}.final"
        final.write_text(sha256(model.state_dict(), optimizer.state_dict()))


def with_ddp(args: argparse.Namespace) -> None:
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    workload = WORKLOADS[args.model]
    data = workload.data()
    sampler = DistributedSampler(data, size, rank, seed=0)
    loader = DataLoader(data, BATCH // size, sampler=sampler, drop_last=True)
    model = DistributedDataParallel(workload.model())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    enter(args.groups, rank)
    diary = Diary(args.folder, f"rank-{rank}")
    step = 0
    while step < args.steps:
        sampler.set_epoch(step)
        for x, y in itertools.islice(loader, args.steps - step):
            optimizer.zero_grad()
            time.sleep(args.elsewhere * len(x) * (3 if rank == 2 else 1))
            workload.loss(model(x), y).backward()
            optimizer.step()
            diary.completed(step, 0, 1)
            step += 1
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("folder")
    parser.add_argument("--groups", default="", help="folder of each worker's control group, with commas")
    parser.add_argument("--elsewhere", type=float, default=0.0, help="seconds that a sample is waited for")
    parser.add_argument("--model", default="conv")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--slots", type=int, default=12)
    parser.add_argument("--ddp", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    (with_ddp if args.ddp else with_reknit)(args)


if __name__ == "__main__":
    main()
