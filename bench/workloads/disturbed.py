"""The training script of bench/disturbances.py: a tiny DDP job that sleeps for most of each step.

Under reknit, it uses `reknit.State`. Under torchrun, it does not import reknit, and saves its own
checkpoints. Files in the directory `triggers` make it misbehave.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.distributed as dist
from step_log import StepLog
from torch.nn.parallel import DistributedDataParallel

STEPS = 1_000_000
STEP_SECONDS = 0.2


def steps_with_checkpoints(
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    ballast: torch.Tensor,
    directory: Path,
    save_every: int,
) -> Iterator[int]:
    """Load the latest checkpoint, and yield the remaining steps.

    Rank 0 saves between them, with an atomic rename.
    """
    first = 0
    if checkpoints := [file for file in directory.iterdir() if file.suffix == ".pt"]:
        saved = torch.load(max(checkpoints))
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        first = saved["step"]
    for step in range(first, STEPS):
        is_due = step > first and step % save_every == 0
        if is_due and dist.get_rank() == 0:
            state = {
                "model": model.state_dict(),
                "optimizer": optimizer.state_dict(),
                "ballast": ballast,
                "step": step,
            }
            draft = directory / f"step-{step:08d}.tmp"
            try:
                torch.save(state, draft)
                draft.replace(draft.with_suffix(".pt"))
            except (OSError, RuntimeError) as error:
                # A script that crashed here would be too easy to beat.
                print(f"failed to save step {step}: {error}", flush=True)
        yield step


def main(args: argparse.Namespace) -> None:
    def is_triggered(name: str) -> bool:
        return (args.directory / "triggers" / name).exists()

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    step_log = StepLog(args.directory / "steps", f"rank{rank}")
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    ballast = torch.randint(256, (args.ballast_bytes,), dtype=torch.uint8)
    if args.save_to is None:
        import reknit

        state = reknit.State(model=model, optimizer=optimizer, ballast=ballast)
        steps = state.loop(range(STEPS))
    else:
        steps = steps_with_checkpoints(model, optimizer, ballast, args.save_to, args.save_every)

    for step in steps:
        while rank == 0 and is_triggered("evaluation"):
            with torch.no_grad():
                model.module(torch.ones(8))
            time.sleep(STEP_SECONDS)
        if is_triggered("data-outage"):
            raise OSError("the data source is unavailable")
        optimizer.zero_grad()
        loss = model(torch.ones(8)).square().sum()
        time.sleep(STEP_SECONDS)
        if rank == 1 and is_triggered("hang"):
            time.sleep(3600)
        loss.backward()
        optimizer.step()
        step_log.completed(step, int(os.environ["TORCHELASTIC_RESTART_COUNT"]), 1)
        lines = 2000 if is_triggered("verbose") else 1
        print(f"step {step}: loss {loss.item():.6f}\n" * lines, end="", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("directory", type=Path)
    parser.add_argument(
        "--ballast-bytes", type=int, required=True, help="the size of an extra tensor in the state"
    )
    parser.add_argument(
        "--save-to",
        type=Path,
        help="save checkpoints in this directory instead of using reknit.State",
    )
    parser.add_argument(
        "--save-every", type=int, help="the number of steps between those checkpoints"
    )
    main(parser.parse_args())
