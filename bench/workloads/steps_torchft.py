"""The torchft script of the recovery benchmark: one replica with its store and manager.

The gradients are passed to `manager.allreduce` as one flat tensor. torchft's DDP wrapper is not
used, because in version 0.2.0 the survivors of a kill occasionally crash in it. Only steps that the
manager commits are logged.
"""

from __future__ import annotations

import argparse
import os
import time
from datetime import timedelta
from typing import Any

import torch
from models import BATCH, WORKLOADS
from step_log import StepLog
from torch.distributed import TCPStore
from torchft import Manager, Optimizer, ProcessGroupGloo

TIMEOUT = timedelta(seconds=60)
"""torchft's default timeout for collectives."""


def main(directory: str, name: str, replicas: int, address: str, pause: float) -> None:
    torch.set_num_threads(1)
    workload = WORKLOADS["mlp"]
    model, data = workload.model(), workload.data()
    plain = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)

    def state() -> dict[str, Any]:
        return {"model": model.state_dict(), "optimizer": plain.state_dict()}

    def load(saved: dict[str, Any]) -> None:
        model.load_state_dict(saved["model"])
        plain.load_state_dict(saved["optimizer"])

    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        load_state_dict=load,
        state_dict=state,
        min_replica_size=1,
        rank=0,
        world_size=1,
        replica_id=name,
        store_addr="127.0.0.1",
        store_port=store.port,
        hostname=address,
    )
    optimizer = Optimizer(manager, plain)
    step_log = StepLog(directory, name)
    rng = torch.Generator().manual_seed(os.getpid())
    while True:
        picked = torch.randint(len(data), (BATCH // replicas,), generator=rng)  # type: ignore[arg-type]
        x, y = data[picked]
        optimizer.zero_grad()
        workload.loss(model(x), y).backward()
        grads = [p.grad for p in model.parameters() if p.grad is not None]
        flat = torch.cat([grad.flatten() for grad in grads])
        manager.allreduce(flat).wait()
        for grad, part in zip(grads, flat.split([grad.numel() for grad in grads]), strict=True):
            grad.copy_(part.view_as(grad))
        step = manager.current_step()
        optimizer.step()
        if manager.current_step() != step:
            # The quorum ID distinguishes one membership from the next, but has no public accessor.
            step_log.completed(step, manager._quorum_id, 1)  # noqa: SLF001
        if pause:
            time.sleep(pause)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("directory")
    parser.add_argument("name")
    parser.add_argument("replicas", type=int)
    parser.add_argument("--address", default="127.0.0.1", help="the address of this replica")
    parser.add_argument("--pause", type=float, default=0.0, help="seconds to sleep after each step")
    main(**vars(parser.parse_args()))
