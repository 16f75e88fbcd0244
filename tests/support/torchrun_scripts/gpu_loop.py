"""An ordinary training loop of three epochs with NCCL. It has the options of `gpu_common.py` and the following ones.

    fsdp2 [offload]          Use FSDP2 with bf16 instead of DDP, optionally with CPU offload.
    fsdp1 [orig]             Use FSDP1, optionally with `use_orig_params`.
    batches=N                Set the number of steps in an epoch, which is 10 by default.
    every=N, no_state        Set `snapshot_every`, or omit `State`.
    item, item=forward       Read the loss at the end of each step, or after the forward pass.
    gpu=S                    Add device time to each step.
    trace                    Report STEP, with the step and the cost so far, after each step of rank 0.
                             Before the step, report IDLE, which is whether the device's queue is empty.

A fault occurs before the backward pass. With the step `setup`, it occurs before the first collective.
"""

import datetime
import types

import torch
import torch.distributed as dist
import torch.nn.functional as F
from gpu_common import LOCAL_RANK, RANK, WITH_REKNIT, busy, cost, dataset, fault, network, option, report, result
from torch.distributed import fsdp
from torch.utils.data import DataLoader, DistributedSampler

BATCH_SIZE = 4
device = torch.device("cuda", LOCAL_RANK)


def with_fsdp2(model):
    precision = fsdp.MixedPrecisionPolicy(torch.bfloat16, torch.float32)
    offload = fsdp.CPUOffloadPolicy() if option("offload") else fsdp.OffloadPolicy()
    for module in (model[0], *model[4:-1], model):
        fsdp.fully_shard(module, mp_policy=precision, offload_policy=offload)
    return model


def with_fsdp1(model):
    policy = fsdp.wrap.ModuleWrapPolicy([torch.nn.Linear])
    return fsdp.FullyShardedDataParallel(
        model, auto_wrap_policy=policy, device_id=device, use_orig_params=bool(option("orig"))
    )


def parallelize(model):
    if option("fsdp2"):
        return with_fsdp2(model)
    if option("fsdp1"):
        return with_fsdp1(model)
    return torch.nn.parallel.DistributedDataParallel(model.to(device), device_ids=[LOCAL_RANK])


def train_step(inputs, targets):
    optimizer.zero_grad()
    outputs = model(inputs.to(device, non_blocking=True))
    loss = F.cross_entropy(outputs, targets.to(device, non_blocking=True))
    if option("item") == "forward":
        loss.item()
    fault(state.step)
    if option("gpu"):
        busy(float(option("gpu")))
    loss.backward()
    optimizer.step()
    if option("item") == "1":
        loss.item()
    return loss


torch.cuda.set_device(device)
dist.init_process_group("nccl", timeout=datetime.timedelta(seconds=600))
report("START")
fault("setup")

model = parallelize(network())
optimizer = torch.optim.AdamW(model.parameters())
sampler = DistributedSampler(dataset(BATCH_SIZE * dist.get_world_size() * int(option("batches", 10))))
loader = DataLoader(sampler.dataset, BATCH_SIZE, sampler=sampler)
torch.manual_seed(RANK)

state = types.SimpleNamespace(loop=iter, step=0)
if WITH_REKNIT and not option("no_state"):
    import reknit

    interval = {"snapshot_every": int(option("every"))} if option("every") else {}
    state = reknit.State(model=model, optimizer=optimizer, step=0, **interval)

for epoch in state.loop(range(3)):
    sampler.set_epoch(epoch)
    for inputs, targets in state.loop(loader):
        if option("trace") and RANK == 0:
            report("IDLE", torch.cuda.current_stream(device).query())
        loss = train_step(inputs, targets)
        state.step += 1
        if option("trace") and RANK == 0:
            report("STEP", {"step": state.step, **cost(device)})

report("COST", cost(device))
result(model)
dist.destroy_process_group()
