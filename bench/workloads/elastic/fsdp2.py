"""An FSDP2 loop with gradient accumulation."""

import types

import torch
import torch.distributed as dist
from regression import Regressor, Samples, progress, save_weights
from settings import EPOCHS, GLOBAL_BATCH, MICRO_BATCH
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import reknit  # reknit

dist.init_process_group("gloo")
model = fully_shard(Regressor(), mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
dataset = Samples()
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, MICRO_BATCH, sampler=sampler)

accumulation = GLOBAL_BATCH // MICRO_BATCH
accumulation = reknit.accumulation_steps(global_batch_size=GLOBAL_BATCH, micro_batch_size=MICRO_BATCH)  # noqa: E501  # fmt: skip  # reknit
state = types.SimpleNamespace(pending=0)
state = reknit.State(model=model, optimizer=optimizer, pending=0)  # reknit
epochs = range(EPOCHS)
epochs = state.loop(epochs)  # reknit
for epoch in epochs:
    sampler.set_epoch(epoch)
    batches = loader
    batches = state.loop(batches)  # reknit
    for batch in batches:
        state.pending += 1
        is_last = state.pending >= accumulation
        model.set_requires_gradient_sync(is_last)
        (model(**batch)["loss"] / accumulation).backward()
        if is_last:
            optimizer.step()
            optimizer.zero_grad()
            state.pending = 0
    if progress.is_finished:
        break

save_weights(parameter.full_tensor() for parameter in model.parameters())
dist.destroy_process_group()
