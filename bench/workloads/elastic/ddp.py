"""A DDP loop with gradient accumulation."""

import contextlib
import types

import torch
import torch.distributed as dist
from regression import Regressor, Samples, progress, save_weights
from settings import EPOCHS, GLOBAL_BATCH, MICRO_BATCH
from torch.utils.data import DataLoader, DistributedSampler

import reknit  # reknit

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(Regressor())
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
dataset = Samples()
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, MICRO_BATCH, sampler=sampler)

accumulation = GLOBAL_BATCH // MICRO_BATCH
accumulation = reknit.accumulation_steps(global_batch_size=GLOBAL_BATCH, micro_batch_size=MICRO_BATCH)  # noqa: E501  # fmt: skip  # reknit
state = types.SimpleNamespace(pending=0)
state = reknit.State(model=model, optimizer=optimizer, pending=0, snapshot_every=1)  # reknit
epochs = range(EPOCHS)
epochs = state.loop(epochs)  # reknit
for epoch in epochs:
    sampler.set_epoch(epoch)
    batches = loader
    batches = state.loop(batches)  # reknit
    for batch in batches:
        state.pending += 1
        is_last = state.pending >= accumulation
        with contextlib.nullcontext() if is_last else model.no_sync():
            (model(**batch)["loss"] / accumulation).backward()
        if is_last:
            optimizer.step()
            optimizer.zero_grad()
            state.pending = 0
    if progress.is_finished:
        break

save_weights(model.parameters())
dist.destroy_process_group()
