"""The soak test's script for `--unattended`, which uses stock DDP and reknit's default schedule.

The arguments are the directory for records and the seconds per step. The reference is this script
without the marked lines.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from soak_model import build, digest
from soak_records import EPOCHS, GLOBAL_BATCH, NODE_VARIABLE, Recorder, broken_device_file
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import reknit  # reknit


def main(directory: Path, pace: float) -> None:
    recorder = Recorder(directory)
    broken_device = broken_device_file(directory, os.environ.get(NODE_VARIABLE, ""))
    dist.init_process_group("gloo")
    data, module, optimizer = build()
    torch.manual_seed(dist.get_rank())  # A spare must receive the generator of its rank.
    model = DistributedDataParallel(module)
    sampler = DistributedSampler(data)
    loader = DataLoader(data, batch_size=GLOBAL_BATCH // dist.get_world_size(), sampler=sampler)

    def completed_steps() -> int:
        return int(next(iter(optimizer.state.values()))["step"])

    state = reknit.State(model=model, optimizer=optimizer)  # reknit
    epochs = range(EPOCHS)
    epochs = state.loop(epochs)  # reknit
    for epoch in epochs:
        sampler.set_epoch(epoch)
        batches = loader
        batches = state.loop(batches)  # reknit
        for inputs, targets, indices in batches:
            if broken_device.exists():
                raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
            loss = functional.mse_loss(model(inputs), targets)
            time.sleep(pace)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            recorder.samples(completed_steps() - 1, indices.tolist())
            recorder.weights(completed_steps() - 1, digest(module))
        if recorder.is_finished(completed_steps()):
            break
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), float(sys.argv[2]))
