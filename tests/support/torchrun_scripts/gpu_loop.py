"""An ordinary training loop of three epochs with NCCL. It has the options of `gpu_common.py` and the following ones.

    fsdp2 [offload]          Use FSDP2 with bf16 instead of DDP, optionally with CPU offload.
    fsdp1 [orig] [sharded]   Use FSDP1, optionally with `use_orig_params` or sharded state dicts.
    timeout=S, device_id     Pass these arguments to `init_process_group`.
    no_set_device            Do not call `torch.cuda.set_device`.
    default_device           Make the GPU the default device.
    amp, fused               Use fp16 with a gradient scaler, or the fused optimizer.
    batches=N                Set the number of steps in an epoch, which is 10 by default.
    workers=N, pin, persistent
                             Configure the data loader.
    every=N, no_state, log   Set `snapshot_every`, omit `State`, or call `reknit.log`.
    item, item=forward       Read the loss at the end of each step, or after the forward pass.
    zero_last                End each step with `zero_grad`.
    gpu=S                    Add device time to each step.
    slow_cpu=S, slow_gpu=S   Add host time or device time to each step of the victim.
    trace                    Report STEP, with the step and the cost so far, after each step of rank 0.
                             Before the step, report IDLE, which is whether the device's queue is empty.

A fault occurs before the backward pass. With the step `setup`, it occurs before the first collective.
"""

import datetime
import time
import types
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from gpu_common import IS_VICTIM, LOCAL_RANK, RANK, WITH_REKNIT, busy, cost, dataset, fault, network, option, report, result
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
    model = fsdp.FullyShardedDataParallel(
        model, auto_wrap_policy=policy, device_id=device, use_orig_params=bool(option("orig"))
    )
    if option("sharded"):
        model.set_state_dict_type(model, fsdp.StateDictType.SHARDED_STATE_DICT)
    return model


def parallelize(model):
    if option("fsdp2"):
        return with_fsdp2(model)
    if option("fsdp1"):
        return with_fsdp1(model)
    return torch.nn.parallel.DistributedDataParallel(model.to(device), device_ids=[LOCAL_RANK])


def add_delays():
    if IS_VICTIM and option("slow_cpu"):
        time.sleep(float(option("slow_cpu")))
    if IS_VICTIM and option("slow_gpu"):
        busy(float(option("slow_gpu")))
    if option("gpu"):
        busy(float(option("gpu")))


def train_step(inputs, targets):
    optimizer.zero_grad()
    with torch.autocast("cuda", enabled=scaler.is_enabled()):
        outputs = model(inputs.to(device, non_blocking=True))
        loss = F.cross_entropy(outputs, targets.to(device, non_blocking=True))
    if option("item") == "forward":
        loss.item()
    fault(state.step)
    add_delays()
    scaler.scale(loss).backward()
    scaler.step(optimizer)
    scaler.update()
    if option("zero_last"):
        optimizer.zero_grad()
    if option("item") == "1":
        loss.item()
    return loss


if not option("no_set_device"):
    torch.cuda.set_device(device)
timeout = datetime.timedelta(seconds=float(option("timeout", 600)))
dist.init_process_group("nccl", timeout=timeout, device_id=device if option("device_id") else None)
report("START")
fault("setup")

model = parallelize(network())
optimizer = torch.optim.AdamW(model.parameters(), fused=True if option("fused") else None)
scaler = torch.amp.GradScaler(enabled=bool(option("amp")), growth_interval=3)
sampler = DistributedSampler(dataset(BATCH_SIZE * dist.get_world_size() * int(option("batches", 10))))
loader = DataLoader(
    sampler.dataset,
    BATCH_SIZE,
    sampler=sampler,
    num_workers=int(option("workers", 0)),
    pin_memory=bool(option("pin")),
    persistent_workers=bool(option("persistent")),
)
torch.manual_seed(RANK)
if option("default_device"):
    loader = list(loader)  # The sampler needs the CPU as the default device.
    torch.set_default_device(device)

state = types.SimpleNamespace(loop=iter, step=0)
if WITH_REKNIT and not option("no_state"):
    import reknit

    interval = {"snapshot_every": int(option("every"))} if option("every") else {}
    state = reknit.State(model=model, optimizer=optimizer, scaler=scaler, step=0, **interval)

for epoch in state.loop(range(3)):
    sampler.set_epoch(epoch)
    for inputs, targets in state.loop(loader):
        if option("trace") and RANK == 0:
            report("IDLE", torch.cuda.current_stream(device).query())
        loss = train_step(inputs, targets)
        state.step += 1
        if option("log") and WITH_REKNIT:
            reknit.log(loss=loss)
        if option("trace") and RANK == 0:
            report("STEP", {"step": state.step, **cost(device)})

report("CONTEXTS", [index for index in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(index)])
report("COST", cost(device))
if option("sharded"):
    model.set_state_dict_type(model, fsdp.StateDictType.FULL_STATE_DICT)
result(model)
dist.destroy_process_group()
