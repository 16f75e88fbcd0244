"""The training script of `bench/audit.py`.

One worker can simulate a fault, and the step times are recorded.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path

import torch
from models import WORKLOADS
from torch import Tensor, nn
from torch.utils.data import Dataset

import reknit


class Files(Dataset[tuple[Tensor, Tensor]]):
    """A dataset with one file per sample. If `swapped` is set, two of the files are exchanged."""

    def __init__(self, directory: Path, count: int, *, swapped: bool) -> None:
        self.paths = [directory / f"{number:05}.pt" for number in range(count)]
        if swapped:
            self.paths[count // 3], self.paths[count // 2] = (
                self.paths[count // 2],
                self.paths[count // 3],
            )

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, number: int) -> tuple[Tensor, Tensor]:
        x, y = torch.load(self.paths[number])
        return x, y


def break_products(model: nn.Module) -> None:
    """Flip one bit in every output of the model's first linear layer, as a faulty CPU might."""

    def flip(_layer: nn.Module, _inputs: tuple[Tensor, ...], out: Tensor) -> Tensor:
        wrong = out.detach().clone()
        wrong.view(-1)[:1].view(torch.int32).bitwise_xor_(1 << 12)
        return out + (wrong - out.detach())

    next(layer for layer in model.modules() if isinstance(layer, nn.Linear)).register_forward_hook(
        flip
    )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("directory", type=Path)
    parser.add_argument("--fault", choices=["none", "product", "files"], default="none")
    parser.add_argument("--worker", default="n0-1", help="ID of the faulty worker")
    parser.add_argument(
        "--from-step", type=int, default=0, help="first step with a corrupted matrix product"
    )
    parser.add_argument(
        "--files",
        type=int,
        default=0,
        help="number of samples to read from files; 0 uses an in-memory dataset",
    )
    parser.add_argument("--slots", type=int, default=4)
    parser.add_argument("--steps", type=int, default=400)
    args = parser.parse_args()
    torch.set_num_threads(1)
    workload = WORKLOADS["mlp"]
    model, data = workload.model(), workload.data()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    took, previous = [], 0.0
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        faulty = ring.id == args.worker
        if args.files:
            data = Files(
                args.directory / "samples", args.files, swapped=faulty and args.fault == "files"
            )
        for step in ring.steps(
            data, micro_batch=workload.batch // args.slots, slots=args.slots, epochs=1_000_000
        ):
            if faulty and args.fault == "product" and step.index == args.from_step:
                break_products(model)
            for x, y in step:
                step.backward(workload.loss(model(x), y))
            optimizer.step()
            now = time.perf_counter()
            took.append(now - previous)
            previous = now
            if step.index + 1 == args.steps:
                break
        if ring.is_main_process:
            (args.directory / "took.json").write_text(json.dumps(took))


if __name__ == "__main__":
    main()
