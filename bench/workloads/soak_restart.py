"""The soak test's script for restart mode, which also runs under torchrun as its own reference.

The arguments are the directory for records and the seconds per step.
"""

from __future__ import annotations

import functools
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from soak_model import build, digest
from soak_records import EPOCHS, GLOBAL_BATCH, NODES, Recorder
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import reknit


class SnapshotMarker:
    """An item of the state that records each snapshot, and prolongs it so that a fault can interrupt it."""

    def __init__(self, recorder: Recorder, seconds: float) -> None:
        self._recorder, self._seconds = recorder, seconds

    def state_dict(self) -> dict[str, int]:
        self._recorder.snapshot()
        time.sleep(self._seconds)
        return {"version": 1}

    def load_state_dict(self, _state: dict[str, int]) -> None:
        """Do nothing, because the marker has no state."""


def add_in_rank_order(_state, bucket):
    """A communication hook that adds the gradients as the soak test's reduction servers do, unlike gloo."""
    gradients = bucket.buffer().div_(dist.get_world_size())
    gathered = [torch.empty_like(gradients) for _ in range(dist.get_world_size())]
    dist.all_gather(gathered, gradients)
    result = torch.futures.Future()
    result.set_result(gradients.copy_(functools.reduce(torch.add, gathered)))
    return result


def main(directory: Path, pace: float) -> None:
    recorder = Recorder(directory)
    dist.init_process_group("gloo")
    data, module, optimizer = build()
    model = DistributedDataParallel(module)
    if not pace:  # This is the reference run under torchrun.
        model.register_comm_hook(None, add_in_rank_order)
    sampler = DistributedSampler(data)
    loader = DataLoader(data, batch_size=GLOBAL_BATCH // NODES, sampler=sampler)
    torch.manual_seed(dist.get_rank())

    marker = SnapshotMarker(recorder, pace / 2)
    state = reknit.State(model=model, optimizer=optimizer, marker=marker, step=0, snapshot_every=7)
    for epoch in state.loop(range(EPOCHS)):
        sampler.set_epoch(epoch)
        for inputs, targets, indices in state.loop(loader):
            recorder.samples(state.step, indices.tolist())
            optimizer.zero_grad()
            loss = functional.mse_loss(model(inputs), targets)
            time.sleep(pace)
            loss.backward()
            optimizer.step()
            recorder.weights(state.step, digest(module))
            state.step += 1
        if recorder.is_finished(state.step):
            break
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), float(sys.argv[2]))
