"""The soak test's script for restart mode, which keeps its global batch at any world size.

The arguments are the directory for records and the seconds per optimizer step on all nodes.
"""

# No `from __future__ import annotations`: DDP checks the hook's annotations by identity.

import contextlib
import functools
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from soak_model import build, digest, seed_dropout
from soak_records import EPOCHS, GLOBAL_BATCH, MICRO_BATCH, NODES, Recorder
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import reknit


class SnapshotMarker:
    """A state item that records each snapshot, and prolongs it so that a fault can hit it."""

    def __init__(self, recorder: Recorder, seconds: float) -> None:
        self._recorder, self._seconds = recorder, seconds

    def state_dict(self) -> dict[str, int]:
        self._recorder.snapshot()
        time.sleep(self._seconds)
        return {"version": 1}

    def load_state_dict(self, _state: dict[str, int]) -> None:
        """Do nothing, because the marker has no state."""


def average_in_rank_order(
    _state: None,
    bucket: dist.GradBucket,  # type: ignore[name-defined]
) -> torch.futures.Future[torch.Tensor]:
    """Average a bucket in an order that the reference can reproduce in a single process."""
    size = dist.get_world_size()
    addends = [torch.empty_like(bucket.buffer()) for _ in range(size)]
    dist.all_gather(addends, bucket.buffer() / size)
    result: torch.futures.Future[torch.Tensor] = torch.futures.Future()
    result.set_result(functools.reduce(torch.add, addends))
    return result


def main(directory: Path, pace: float) -> None:
    recorder = Recorder(directory)
    dist.init_process_group("gloo")
    data, module, optimizer = build()
    model = DistributedDataParallel(module)
    model.register_comm_hook(None, average_in_rank_order)
    sampler = DistributedSampler(data)
    loader = DataLoader(data, batch_size=MICRO_BATCH, sampler=sampler)
    accumulation = reknit.accumulation_steps(
        global_batch_size=GLOBAL_BATCH, micro_batch_size=MICRO_BATCH
    )

    marker = SnapshotMarker(recorder, pace / 2)
    # No accumulation divides the interval, so snapshots become due inside accumulations.
    state = reknit.State(
        model=model,
        optimizer=optimizer,
        marker=marker,
        step=0,
        pending=0,
        ranks=0,
        snapshot_every=13,
    )
    for epoch in state.loop(range(EPOCHS)):
        sampler.set_epoch(epoch)
        for inputs, targets, indices in state.loop(loader):
            # Any other restart must restore each rank's generator.
            if state.ranks != dist.get_world_size():
                state.ranks = dist.get_world_size()
                seed_dropout(state.step, dist.get_rank())
            recorder.samples(state.step, indices.tolist())
            state.pending += 1
            is_last = state.pending >= accumulation
            with contextlib.nullcontext() if is_last else model.no_sync():
                loss = functional.mse_loss(model(inputs), targets) / accumulation
                time.sleep(pace * NODES * MICRO_BATCH / GLOBAL_BATCH)
                loss.backward()
            if is_last:
                optimizer.step()
                optimizer.zero_grad()
                recorder.weights(state.step, digest(module))
                state.step += 1
                state.pending = 0
        if recorder.is_finished(state.step):
            break
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), float(sys.argv[2]))
