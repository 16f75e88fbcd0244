"""Twelve steps of a script that also writes to its state outside the optimizer, with the options of `gpu_common.py`.

    average       Update a moving average after the optimizer step.
    batch_norm    Add batch normalization whose statistics are too large to be copied early by default.
    data          Edit the weights through `.data` before the forward pass, and clear the gradients in place.
    stream        Update the average on another stream, for which only the next optimizer step waits.
    stream_step   Run the optimizer on another stream, for which only the next forward pass waits.
    every=N       Set `snapshot_every`.
    hold          On the emulator, let large downloads run only during optimizer steps.
                  Report OVERLAP with each step whose backward pass has ended before a download.
"""

import copy
import types
from pathlib import Path

import torch
import torch.distributed as dist
from gpu_common import EMULATOR, LOCAL_RANK, RANK, WITH_REKNIT, busy, fault, option, report, result
from torch import nn

STEPS = 12
device = torch.device("cuda", LOCAL_RANK)
torch.cuda.set_device(device)
dist.init_process_group("nccl")
torch.manual_seed(0)
width = 17_000
norm = nn.BatchNorm1d(width) if option("batch_norm") else nn.Identity()
model = nn.Sequential(nn.Linear(4, width), norm, nn.ReLU(), nn.Linear(width, 4)).to(device)
average = copy.deepcopy(model).requires_grad_(False)
parallel = nn.parallel.DistributedDataParallel(model, device_ids=[LOCAL_RANK])
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
main, other = torch.cuda.current_stream(), torch.cuda.Stream()

state = types.SimpleNamespace(loop=iter)
if WITH_REKNIT:
    import reknit

    interval = {"snapshot_every": int(option("every"))} if option("every") else {}
    state = reknit.State(model=parallel, average=average, optimizer=optimizer, **interval)
# A checkpoint follows the restart, and is copied before the next step.
holds = option("hold") and WITH_REKNIT and not any(Path().glob("fault-*"))


@torch.no_grad()
def update_average():
    for averaged, parameter in zip(average.parameters(), model.parameters(), strict=True):
        averaged.lerp_(parameter, 0.1)


def on_other_stream(update):
    other.wait_stream(main)
    with torch.cuda.stream(other):
        busy(0.2)
        update()


for step in state.loop(range(STEPS)):
    if option("stream_step"):
        main.wait_stream(other)
    if option("data"):
        model[0].weight.data.mul_(0.99)
    optimizer.zero_grad(set_to_none=not option("data"))
    inputs = torch.randn(8, 4, generator=torch.Generator().manual_seed(2 * step + RANK))
    loss = parallel(inputs.to(device)).square().mean()
    fault(step)
    loss.backward()
    if holds:
        main.synchronize()
        if EMULATOR.hold_downloads(False):
            report("OVERLAP", step)
    main.wait_stream(other)
    if option("stream_step"):
        on_other_stream(optimizer.step)
    else:
        optimizer.step()
    if option("stream"):
        on_other_stream(update_average)
    elif option("average"):
        update_average()
    if holds and step + 1 < STEPS:
        main.synchronize()
        EMULATOR.hold_downloads(True)

torch.cuda.synchronize()
result(nn.ModuleList([model, average]))
dist.destroy_process_group()
