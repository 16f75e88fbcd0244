"""A DDP script without reknit whose ranks mostly sleep, so that it needs almost no CPU time.

Rank 0 creates the file `training` after the first step, and appends to `pauses` whenever it
evaluates or saves. Once the file `slow` exists, the rank that it names needs 30% longer for each
step.
"""

import argparse
import itertools
import time
from pathlib import Path

import torch
import torch.distributed as dist

STEP_SECONDS = 0.2
SLOWDOWN = 1.3


def load_batch(rank: int) -> torch.Tensor:
    slow = Path("slow")
    time.sleep(
        STEP_SECONDS * (SLOWDOWN if slow.exists() and slow.read_text() == str(rank) else 1.0)
    )
    return torch.randn(4, 64)


def pause(name: str, seconds: float) -> None:
    time.sleep(seconds)
    with Path("pauses").open("a") as file:
        print(name, file=file)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--evaluate", action="store_true", help="evaluate and save on rank 0")
    args = parser.parse_args()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    layers = torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(3)))
    # Several collectives overlap.
    model = torch.nn.parallel.DistributedDataParallel(layers, bucket_cap_mb=0.01)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    for step in itertools.count(1):
        optimizer.zero_grad()
        model(load_batch(rank)).square().mean().backward()
        optimizer.step()
        if rank == 0 and step == 1:
            Path("training").touch()
        if rank == 0 and args.evaluate:
            # The short evaluations alone delay the other ranks by more than a slow rank does, and
            # in every window.
            if step % 20 == 0:
                pause("evaluation", 20.0 if step % 300 == 0 else 2.0)
            if step % 50 == 0:
                torch.save(layers.state_dict(), "model.pt")
                pause("save", 1.0)


if __name__ == "__main__":
    main()
