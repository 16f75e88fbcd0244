"""A small training with default kernels, in either mode. It has the options of `gpu_common.py` and these:

    ring=N        Use ring mode with N workers. One of them dies in each of the first `kills` rounds, which end after
                  all workers have trained some steps together.
    bf16, fp16    Compute under autocast, in fp16 with a gradient scaler.
    half          Keep the weights in bf16.
    conv          Use convolutions and batch normalization, with `cudnn.benchmark`.
    loose         Declare only the weights, as plain tensors, and update them by hand.
    adam, fsdp2, accumulate=N, steps=N
    algorithms    On the emulator, a process that follows a fault rounds in another, but fixed way.
    sensitive     Amplify rounding errors far beyond the margin, as a deep network in bf16 can.
    lost=KIND     Keep a counter outside the `State`. Without its value, the `loss`, a manual `decay`, the `noise` that
                  is added to the gradients, or an `average` of the weights changes a step's update by about a tenth.
    wrong         One worker of a ring multiplies its loss by 1.1.
"""

import contextlib
import copy
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from gpu_common import LOCAL_RANK, RANK, fault, option, report
from torch import nn
from torch.distributed.fsdp import fully_shard

import reknit

STEPS = int(option("steps", 24))
ACCUMULATION = int(option("accumulate", 1))
PRECISION = torch.float16 if option("fp16") else torch.bfloat16
if option("algorithms") and any(Path().glob("fault-*")):
    os.environ["CUDA_EMULATOR_ALGORITHM"] = "7"
if not option("ring"):
    torch.cuda.set_device(LOCAL_RANK)
torch.backends.cudnn.benchmark = bool(option("conv"))


class Amplifier(nn.Module):
    def forward(self, inputs):
        return inputs + 0.5 * torch.sin(3e6 * inputs.detach())


def network():
    torch.manual_seed(0)
    layers = [nn.Linear(32, 64), nn.LayerNorm(64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 64), nn.GELU()]
    if option("conv"):
        layers += [nn.Unflatten(1, (4, 4, 4)), nn.Conv2d(4, 4, 3, padding=1), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten()]
    if option("sensitive"):
        layers.insert(1, Amplifier())
    return nn.Sequential(*layers, nn.Linear(64, 4)).to("cuda", torch.bfloat16 if option("half") else torch.float32)


def has_lost(kind):
    """Return whether this process has missed steps that the kind of state depends on."""
    return option("lost") == kind and steps_seen <= step


def compute_loss(inputs, targets):
    with torch.autocast("cuda", PRECISION, enabled=bool(option("bf16") or option("fp16"))):
        outputs = model(inputs.cuda().to(torch.bfloat16 if option("half") else torch.float32))
    loss = (outputs.float() - targets.cuda()).square().mean()
    return loss * 1.1 if has_lost("loss") else loss


@torch.no_grad()
def update():
    weights = list(model.parameters())
    if option("lost") in ("decay", "noise", "average"):
        length = 0.1 * nn.utils.get_total_norm([weight.grad for weight in weights]) / nn.utils.get_total_norm(weights)
        for weight, averaged in zip(weights, average.parameters()):
            if has_lost("decay"):
                weight.sub_(weight * length * optimizer.defaults["lr"])
            if has_lost("noise"):
                weight.grad.add_(weight.flip(0) * length)
            averaged.sub_(weight.grad * (1.15 if has_lost("average") else 1) * optimizer.defaults["lr"])
    if option("loose"):
        for weight in weights:
            weight.sub_(0.05 * weight.grad)
    else:
        scaler.step(optimizer)
        scaler.update()
    optimizer.zero_grad()


def is_first(marker):
    with contextlib.suppress(FileExistsError):
        os.mkdir(marker)
        return True
    return False


model = network()
average = copy.deepcopy(model).requires_grad_(False)
if int(os.environ.get("WORLD_SIZE", 1)) > 1:
    dist.init_process_group("nccl")
    model = fully_shard(model) if option("fsdp2") else nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters()) if option("adam") else torch.optim.SGD(model.parameters(), 0.05)
scaler = torch.amp.GradScaler(enabled=bool(option("fp16")) and not option("ring"))
features = torch.randn(STEPS * 48, 32)
data = torch.utils.data.TensorDataset(features, (features @ torch.randn(32, 4)).sin())
state = reknit.State(model=model, average=average, optimizer=optimizer, scaler=scaler)
if option("loose"):
    state = reknit.State(**{f"weight_{index}": weight for index, weight in enumerate(model.parameters())})
steps_seen = 0

if option("ring"):
    is_wrong = option("wrong") and is_first("fault-wrong")
    state.round = state.steps_together = 0
    with reknit.join(state) as ring:
        for ring_step in ring.steps(data, micro_batch=16, slots=3, epochs=10_000):
            step, steps_seen = ring_step.index, steps_seen + 1
            for batch in ring_step:
                if state.round and is_first(f"fault-kill-{state.round}"):
                    os.kill(os.getpid(), signal.SIGKILL)
                ring_step.backward(compute_loss(*batch) * (1.1 if is_wrong else 1))
            update()
            if ring.size < int(option("ring")):
                state.steps_together = 0
                time.sleep(0.2)
                continue
            state.steps_together += 1
            if state.steps_together == 6:
                state.round, state.steps_together = state.round + 1, 0
            if state.round > int(option("kills", 0)):
                break
        report("RESULT", step)
else:
    for step in state.loop(range(STEPS)):
        steps_seen += 1
        fault(step)
        first = 48 * step + 16 * RANK
        scaler.scale(compute_loss(*data[first : first + 16])).backward()
        if (step + 1) % ACCUMULATION == 0:
            update()
    report("RESULT", step)
    if dist.is_initialized():
        dist.destroy_process_group()
