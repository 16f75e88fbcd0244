"""The training script of `bench/goodput.py`, with one training loop for each system.

All loops train the same model with the same global batch, which the nodes that are present divide
among themselves. Each micro-batch includes a sleep that stands for the computation on a GPU.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import math
import os
import signal
import threading
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from models import mlp, vectors
from step_log import StepLog
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

STEPS_PER_EPOCH = 100
DDP_TIMEOUT = timedelta(seconds=20)
"""Replaces the default of 30 minutes.

It also applies to the startup, in which the ranks wait for the slowest one.
"""
TORCHFT_TIMEOUT = timedelta(seconds=2)
"""Replaces the default of 60 s, for which the survivors occasionally wait in a collective with a
dead replica.
"""


class Training:
    """The model, optimizer and data that all systems share."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.model = mlp()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.9)
        self.data = vectors(STEPS_PER_EPOCH * args.micro_batches * args.micro_batch)

    def loss(self, model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
        """Return the loss of a micro-batch, after the sleep that stands for its computation."""
        time.sleep(self.args.compute_seconds)
        return nn.functional.cross_entropy(model(x), y)

    def micro_batch(self, step: int, index: int) -> tuple[Tensor, ...]:
        """Return one of the micro-batches of a step."""
        first = (step % STEPS_PER_EPOCH * self.args.micro_batches + index) * self.args.micro_batch
        return self.data[first : first + self.args.micro_batch]

    def ddp_step(self, model: DistributedDataParallel, step: int) -> int:
        """Run one DDP step, and return the number of this rank's micro-batches."""
        indices = range(dist.get_rank(), self.args.micro_batches, dist.get_world_size())
        self.optimizer.zero_grad()
        for index in indices:
            with contextlib.nullcontext() if index == indices[-1] else model.no_sync():
                (self.loss(model, *self.micro_batch(step, index)) / len(indices)).backward()
        self.optimizer.step()
        return len(indices)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the model and the optimizer."""
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Restore the state of the model and the optimizer."""
        self.model.load_state_dict(saved["model"])
        self.optimizer.load_state_dict(saved["optimizer"])


def sigterm_flag() -> threading.Event:
    """Return a flag that SIGTERM sets instead of terminating the process."""
    received = threading.Event()
    signal.signal(signal.SIGTERM, lambda _number, _frame: received.set())
    return received


def with_ring(training: Training, args: argparse.Namespace) -> None:
    """Train in ring mode."""
    import reknit

    state = reknit.State(model=training.model, optimizer=training.optimizer)
    with reknit.join(state) as ring:
        step_log = StepLog(args.directory, ring.id)
        for step in ring.steps(
            training.data, micro_batch=args.micro_batch, slots=args.micro_batches, epochs=1_000_000
        ):
            computed = 0
            for x, y in step:
                step.backward(training.loss(training.model, x, y))
                computed += 1
            training.optimizer.step()
            step_log.completed(step.index, step.generation, computed)


def with_state(training: Training, args: argparse.Namespace) -> None:
    """Train with DDP in restart mode, and resume with `reknit.State`."""
    import reknit

    dist.init_process_group("gloo", timeout=DDP_TIMEOUT)
    model = DistributedDataParallel(training.model)
    step_log = StepLog(args.directory, f"rank{dist.get_rank()}")
    attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    for step in reknit.State(model=model, optimizer=training.optimizer).loop(range(1_000_000)):
        step_log.completed(step, attempt, training.ddp_step(model, step))


def with_torchrun(training: Training, args: argparse.Namespace) -> None:
    """Train with DDP under torchrun, and save checkpoints periodically and on SIGTERM.

    torchrun sends SIGTERM to its ranks both after a preemption notice and before it admits a new
    node, so neither event repeats a step.
    """
    dist.init_process_group("gloo", timeout=DDP_TIMEOUT)
    checkpoint, first_step = Path(args.directory) / "saved.pt", 0
    if checkpoint.exists():
        saved = torch.load(checkpoint, weights_only=True)
        training.load_state_dict(saved)
        first_step = saved["step"]
    model = DistributedDataParallel(training.model)
    step_log = StepLog(args.directory, f"rank{dist.get_rank()}")
    attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    terminated, next_save = sigterm_flag(), 0.0
    for step in itertools.count(first_step):
        step_log.completed(step, attempt, training.ddp_step(model, step))
        stop = torch.tensor(int(terminated.is_set()))
        dist.all_reduce(stop)
        if dist.get_rank() == 0 and (stop or time.monotonic() >= next_save):
            next_save = time.monotonic() + save(training, checkpoint, step + 1)
        if stop:
            with contextlib.suppress(RuntimeError):  # A faster rank may have exited already.
                dist.barrier()
            # A failure makes the remaining agents restart, and torch's slow teardown would delay
            # them.
            os._exit(1)


def save(training: Training, checkpoint: Path, step: int) -> float:
    """Save a checkpoint, and return the Young/Daly interval until the next checkpoint."""
    started = time.monotonic()
    new = checkpoint.with_suffix(".new")
    torch.save({**training.state_dict(), "step": step}, new)
    new.replace(checkpoint)
    cost = time.monotonic() - started
    interval = math.sqrt(2 * cost * training.args.mtbf)
    with checkpoint.with_name("saves.log").open("a") as log:
        log.write(json.dumps({"cost_s": cost, "interval_s": interval}) + "\n")
    return interval


def with_torchft(training: Training, args: argparse.Namespace) -> None:
    """Train as one torchft replica, which leaves between two steps on SIGTERM.

    See also steps_torchft.py.
    """
    from torchft import Manager, Optimizer, ProcessGroupGloo

    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=TORCHFT_TIMEOUT),
        load_state_dict=training.load_state_dict,
        state_dict=training.state_dict,
        min_replica_size=1,
        timeout=TORCHFT_TIMEOUT,
        rank=0,
        world_size=1,
        replica_id=args.replica,
        store_addr="127.0.0.1",
        store_port=store.port,
        hostname="127.0.0.1",
    )
    optimizer = Optimizer(manager, training.optimizer)
    step_log = StepLog(args.directory, args.replica)
    rng = torch.Generator().manual_seed(os.getpid())

    def accumulate(micro_batches: int) -> None:
        for _ in range(micro_batches):
            picked = torch.randint(len(training.data), (args.micro_batch,), generator=rng)
            training.loss(training.model, *training.data[picked]).backward()

    terminated, smallest_share = sigterm_flag(), args.micro_batches // args.nodes
    while not terminated.is_set():
        optimizer.zero_grad()
        # `num_participants` waits for the quorum, which torchft computes in the background during
        # these micro-batches.
        accumulate(smallest_share)
        share = args.micro_batches // manager.num_participants()
        accumulate(share - smallest_share)
        grads = [p.grad for p in training.model.parameters() if p.grad is not None]
        flat = torch.cat([grad.flatten() for grad in grads]).div_(share)
        manager.allreduce(flat).wait()
        for grad, part in zip(grads, flat.split([grad.numel() for grad in grads]), strict=True):
            grad.copy_(part.view_as(grad))
        step = manager.current_step()
        optimizer.step()
        if manager.current_step() != step:
            step_log.completed(step, 0, share if manager.is_participating() else 0)
    os._exit(0)  # The other replicas wait for this one until its heartbeats stop.


LOOPS = {"ring": with_ring, "state": with_state, "torchrun": with_torchrun, "torchft": with_torchft}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("loop", choices=LOOPS)
    parser.add_argument("directory")
    parser.add_argument("--nodes", type=int, required=True, help="largest number of nodes")
    parser.add_argument(
        "--micro-batches", type=int, required=True, help="micro-batches per step, across all nodes"
    )
    parser.add_argument("--micro-batch", type=int, required=True, help="samples per micro-batch")
    parser.add_argument(
        "--compute-seconds", type=float, required=True, help="seconds of sleep per micro-batch"
    )
    parser.add_argument(
        "--mtbf", type=float, required=True, help="mean seconds between preemptions without notice"
    )
    parser.add_argument("--replica", default="", help="name of the torchft replica")
    args = parser.parse_args()
    torch.set_num_threads(1)
    LOOPS[args.loop](Training(args), args)


if __name__ == "__main__":
    main()
