"""The ring-mode training script of the recovery, join and reduction benchmarks.

It logs every completed step.
"""

from __future__ import annotations

import argparse
import importlib
import time

import torch
from models import WORKLOADS
from step_log import StepLog

import reknit


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("directory")
    parser.add_argument("--model", choices=WORKLOADS, default="mlp")
    parser.add_argument("--slots", type=int, default=8)
    parser.add_argument("--micro-batch", type=int, default=8)
    parser.add_argument("--adam", action="store_true", help="Adam instead of SGD with momentum")
    parser.add_argument(
        "--elsewhere",
        type=float,
        default=0.0,
        help="seconds of sleep per micro-batch, to simulate an accelerator",
    )
    parser.add_argument("--epochs", type=int, default=1_000_000)
    parser.add_argument("--steps", type=int, help="length of the run in steps, instead of --epochs")
    parser.add_argument(
        "--import", dest="modules", action="append", default=[], help="import this module first"
    )
    args = parser.parse_args()
    for module in args.modules:
        importlib.import_module(module)
    torch.set_num_threads(1)
    workload = WORKLOADS[args.model]
    model, data = workload.model(), workload.data()
    optimizer = (
        torch.optim.Adam(model.parameters(), lr=1e-4)
        if args.adam
        else torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    )
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        step_log = StepLog(args.directory, ring.id)
        length = {"epochs": args.epochs, "steps": args.steps}
        for step in ring.steps(data, micro_batch=args.micro_batch, slots=args.slots, **length):
            computed = 0
            for x, y in step:
                step.backward(workload.loss(model(x), y))
                time.sleep(args.elsewhere)
                computed += 1
            optimizer.step()
            step_log.completed(step.index, step.generation, computed)


if __name__ == "__main__":
    main()
