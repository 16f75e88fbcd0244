"""A DDP loop with gradient accumulation over a stream whose state is a global position."""

import contextlib
import types

import torch
import torch.distributed as dist
from regression import RANK, WORLD_SIZE, Regressor, Samples, progress, save_weights
from settings import EPOCHS, GLOBAL_BATCH, MICRO_BATCH
from torch.utils.data import default_collate

import reknit  # reknit


class Stream:
    """Yields this rank's micro-batches, in another order in each epoch."""

    def __init__(self, dataset):
        self.dataset = dataset
        self.epoch = 0
        self.position = 0

    def __iter__(self):
        order = torch.randperm(
            len(self.dataset), generator=torch.Generator().manual_seed(self.epoch)
        ).tolist()
        while self.position < len(order):
            start = self.position + RANK * MICRO_BATCH
            self.position += WORLD_SIZE * MICRO_BATCH
            yield default_collate(
                [self.dataset[index] for index in order[start : start + MICRO_BATCH]]
            )
        self.epoch += 1
        self.position = 0

    def state_dict(self):
        return {"epoch": self.epoch, "position": self.position}

    def load_state_dict(self, saved):
        self.epoch = saved["epoch"]
        self.position = saved["position"]


dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(Regressor())
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
stream = Stream(Samples())

accumulation = GLOBAL_BATCH // MICRO_BATCH
accumulation = reknit.accumulation_steps(global_batch_size=GLOBAL_BATCH, micro_batch_size=MICRO_BATCH)  # noqa: E501  # fmt: skip  # reknit
state = types.SimpleNamespace(pending=0)
state = reknit.State(model=model, optimizer=optimizer, pending=0)  # reknit
epochs = range(EPOCHS)
epochs = state.loop(epochs)  # reknit
for _ in epochs:
    batches = stream
    batches = state.loop(batches, resizable=True)  # reknit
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
