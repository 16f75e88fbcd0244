"""The training script of `bench/balance.py`, in which the workers run at different speeds.

Each worker either joins a cgroup that limits its CPU time, or sleeps for each sample, with the
third worker sleeping three times as long. The script runs under `reknit run`, or with `--ddp` under
torchrun. It logs each completed step, and each reknit worker finally writes the SHA-256 of its
state.
"""

from __future__ import annotations

import argparse
import itertools
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from exact_net import sha256
from models import WORKLOADS
from step_log import StepLog
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import reknit

BATCH = 96
"""The global batch size."""


def enter(groups: str, number: int) -> None:
    """Move this process into the cgroup that limits the CPU time of worker `number`."""
    if groups:
        (Path(groups.split(",")[number]) / "cgroup.procs").write_text(str(os.getpid()))


def with_reknit(args: argparse.Namespace) -> None:
    workload = WORKLOADS[args.model]
    model = workload.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        number = int(ring.id.rpartition("-")[2])
        enter(args.groups, number)
        step_log = StepLog(args.directory, ring.id)
        for step in ring.steps(
            workload.data(), micro_batch=BATCH // args.slots, slots=args.slots, steps=args.steps
        ):
            computed = 0
            for x, y in step:
                step.backward(workload.loss(model(x), y))
                time.sleep(args.elsewhere * len(x) * (3 if number == 2 or args.all_slow else 1))
                computed += 1
            optimizer.step()
            step_log.completed(step.index, step.generation, computed)
        final = Path(args.directory) / f"{ring.id}.final"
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
    step_log = StepLog(args.directory, f"rank-{rank}")
    step = 0
    while step < args.steps:
        sampler.set_epoch(step)
        for x, y in itertools.islice(loader, args.steps - step):
            optimizer.zero_grad()
            time.sleep(args.elsewhere * len(x) * (3 if rank == 2 else 1))
            workload.loss(model(x), y).backward()
            optimizer.step()
            step_log.completed(step, 0, 1)
            step += 1
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("directory")
    parser.add_argument(
        "--groups", default="", help="comma-separated cgroup directories, one per worker"
    )
    parser.add_argument(
        "--elsewhere",
        type=float,
        default=0.0,
        help="seconds of sleep per sample, to simulate an accelerator",
    )
    parser.add_argument("--model", default="conv")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--slots", type=int, default=12)
    parser.add_argument(
        "--all-slow", action="store_true", help="all workers sleep as long as the third"
    )
    parser.add_argument("--ddp", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    (with_ddp if args.ddp else with_reknit)(args)


if __name__ == "__main__":
    main()
