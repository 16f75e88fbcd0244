"""One training for each of FORMS, with a global batch of 24, and two epochs whose last batch has 12 samples.

The ranks stop during the optimizer step STOP, which counts across the trainings. In each step of WAIT, they wait
until the job is resized. With REFERENCE, reknit is not used.
"""

import contextlib
import os
import signal
import types

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import reknit
from rank_probes import wait_for_stop_request

UPDATES = 10
waits = set(os.environ.get("WAIT", "").split())
dist.init_process_group("gloo")
torch.set_default_dtype(torch.float64)
if os.environ.get("REFERENCE"):
    accumulation = 12 // dist.get_world_size()

    def create_state(**items):
        return types.SimpleNamespace(loop=iter, **items)
else:
    accumulation = reknit.accumulation_steps(global_batch_size=24, micro_batch_size=2)
    create_state = reknit.State


def loss(model, batch):
    return (model(batch) - batch.sin().sum(1, keepdim=True)).square().mean()


def stop_if_due(update):
    if str(update) in waits:
        waits.remove(str(update))
        print(f"waiting in update {update}.", flush=True)
        wait_for_stop_request()
    if dist.get_rank() == 0 and str(update) == os.environ.get("STOP"):
        del os.environ["STOP"]
        os.kill(os.getpid(), signal.SIGTERM)


def train_whole_steps(form, net, data, earlier):
    if form == "fsdp":
        from torch.distributed.fsdp import fully_shard

        model = fully_shard(net, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    elif form == "unsynchronized":
        model = net
    else:
        model = DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    loader = DataLoader(data, 2 * accumulation, sampler=DistributedSampler(data))
    state = create_state(model=model, optimizer=optimizer, updates=0, snapshot_every=1)
    for epoch in state.loop(range(2)):
        loader.sampler.set_epoch(epoch)
        for batch in state.loop(loader):
            stop_if_due(earlier + state.updates + 1)
            for micro_batch in batch.split(2):
                (loss(model, micro_batch) * len(micro_batch) / len(batch)).backward()
            optimizer.step()
            optimizer.zero_grad()
            state.updates += 1


def train_micro_batches(form, net, data, earlier):
    model = DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    sampler = DistributedSampler(data if form in ("inner", "fabric") else data[:96])
    loader = DataLoader(data, 2, sampler=sampler)
    if form == "fabric":
        from lightning.fabric import Fabric

        loader = Fabric(accelerator="cpu").setup_dataloaders(loader, use_distributed_sampler=False)

    def convert(old, new):
        if os.environ.get("CONVERT"):
            state.counter = state.counter * old // new

    state = create_state(model=model, optimizer=optimizer, updates=0, counter=0, on_resize=convert, snapshot_every=1)
    for epoch in state.loop(range(2)):
        sampler.set_epoch(epoch)
        for index, batch in enumerate(state.loop(loader)) if form == "outer" else state.loop(enumerate(loader)):
            stop_if_due(earlier + state.updates + 1)
            state.counter += 1
            count = state.counter if form == "running" else index + 1
            is_last = count % accumulation == 0 or index + 1 == len(loader)
            with contextlib.nullcontext() if is_last else model.no_sync():
                (loss(model, batch) / accumulation).backward()
            if is_last:
                optimizer.step()
                optimizer.zero_grad()
                state.updates += 1


def train_with_accelerate(form, net, data, earlier):
    from accelerate import Accelerator, DataLoaderConfiguration

    configuration = DataLoaderConfiguration(use_seedable_sampler=True)
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=accumulation, dataloader_config=configuration)
    optimizer = torch.optim.AdamW(net.parameters(), 0.01)
    total = UPDATES * accelerator.num_processes
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / total)
    loader = DataLoader(data, 2, shuffle=True)
    model, optimizer, loader, scheduler = accelerator.prepare(net, optimizer, loader, scheduler)
    state = create_state(
        model=model, optimizer=optimizer, scheduler=scheduler, accelerator=accelerator, updates=0, snapshot_every=1
    )
    for _ in state.loop(range(2)):
        for _, batch in enumerate(state.loop(loader)) if form == "accelerate" else state.loop(enumerate(loader)):
            stop_if_due(earlier + state.updates + 1)
            with accelerator.accumulate(model):
                accelerator.backward(loss(model, batch))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            state.updates += accelerator.sync_gradients


TRAIN = {
    "ddp": train_whole_steps,
    "unsynchronized": train_whole_steps,
    "fsdp": train_whole_steps,
    "accelerate": train_with_accelerate,
    "accelerate-inner": train_with_accelerate,
}
weights = {}
for number, form in enumerate(os.environ["FORMS"].split(",")):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 1))
    TRAIN.get(form, train_micro_batches)(form, net, torch.randn(108, 4), number * UPDATES)
    weights[form] = [one.full_tensor() if form == "fsdp" else one for one in net.state_dict().values()]
if dist.get_rank() == 0:
    torch.save(weights, f"{os.environ['OUT']}.pt")
dist.destroy_process_group()
