"""The torchrun script of the recovery benchmark: DDP with a checkpoint every 20 steps.

As in PyTorch's fault tolerance tutorial, rank 0 saves with an atomic rename, and all ranks load the
checkpoint at startup.
"""

from __future__ import annotations

import argparse
import importlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from models import BATCH, WORKLOADS
from step_log import StepLog
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import default_collate

SAVE_EVERY = 20


def main(directory: str, pause: float) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    workload = WORKLOADS["mlp"]
    bare, data = workload.model(), workload.data()
    optimizer = torch.optim.SGD(bare.parameters(), lr=0.01, momentum=0.9)
    saved = Path(directory) / "saved.pt"
    step = 0
    if saved.exists():
        state = torch.load(saved, weights_only=True)
        bare.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        step = state["step"]
    model = DistributedDataParallel(bare)
    step_log = StepLog(directory, f"rank{rank}")
    attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    while True:
        first = step * BATCH
        mine = range(first + rank, first + BATCH, size)
        x, y = default_collate([data[i % len(data)] for i in mine])  # type: ignore[arg-type]
        optimizer.zero_grad()
        workload.loss(model(x), y).backward()
        optimizer.step()
        step_log.completed(step, attempt, 1)
        step += 1
        if rank == 0 and step % SAVE_EVERY == 0:
            new = saved.with_suffix(".new")
            torch.save(
                {"model": bare.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, new
            )
            new.replace(saved)
        if pause:
            time.sleep(pause)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("directory")
    parser.add_argument(
        "--import", dest="modules", action="append", default=[], help="import this module first"
    )
    parser.add_argument("--pause", type=float, default=0.0, help="seconds to sleep after each step")
    args = parser.parse_args()
    for module in args.modules:
        importlib.import_module(module)
    main(args.directory, args.pause)
