"""The throughput benchmark's training script for reknit."""

from __future__ import annotations

import argparse

import torch
from models import WORKLOADS
from paused_clock import exclude_pauses_from_clock
from step_log import StepLog
from warmup import leave_cpu_to_standbys

import reknit


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("directory")
    parser.add_argument("--model", default="mlp")
    parser.add_argument("--slots", type=int, required=True)
    args = parser.parse_args()
    exclude_pauses_from_clock()
    torch.set_num_threads(1)
    workload = WORKLOADS[args.model]
    model, data = workload.model(), workload.data()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        step_log = StepLog(args.directory, ring.id)
        for step in ring.steps(
            data, micro_batch=workload.batch // args.slots, slots=args.slots, epochs=1_000_000
        ):
            computed = 0
            for x, y in step:
                computed += 1
                step.backward(workload.loss(model(x), y))
            optimizer.step()
            step_log.completed(step.index, step.generation, computed)
            leave_cpu_to_standbys()


if __name__ == "__main__":
    main()
