"""A job whose device memory consists almost entirely of state. It has the options of `gpu_common.py` and these:

    fsdp2        Use FSDP2, and save the optimizer as torchtitan does. The default is DDP with bucket views.
    spread       Spread an unwrapped model over two GPUs, and keep the optimizer's state on the CPU.
    limit=BYTES  Limit the memory that the allocator may reserve.
    large        Enlarge the state so that a restore cannot keep it in host memory.
    fill         Occupy all remaining memory between two steps, in the second epoch of the first attempt.

Only the option `fsdp2` selects a current device.
"""

import contextlib
import hashlib
import os
import types

import torch
import torch.distributed as dist
from gpu_common import LOCAL_RANK, RANK, WITH_REKNIT, fault, option, report
from torch import nn
from torch.distributed.checkpoint import state_dict as dcp
from torch.distributed.fsdp import fully_shard

WIDTH = 512
ROWS = 40_000 if option("large") else 6000
device = torch.device("cuda", LOCAL_RANK + bool(option("spread")))
last_device = torch.device("cuda", device.index + bool(option("spread")))


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(16))).to(device)
        self.head = nn.Linear(WIDTH, 4).to(last_device)
        self.scale = torch.ones(4, device=last_device)

    def forward(self, inputs):
        self.scale = self.scale * 0.99
        # For a direct copy between two GPUs, torch creates a context on every GPU.
        return self.head(self.layers(inputs).cpu().to(last_device)) * self.scale

    def get_extra_state(self):
        return self.scale

    def set_extra_state(self, scale):
        self.scale = scale


class OffloadedMomentum(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            momentum = self.state[parameter].setdefault("momentum", torch.zeros(parameter.shape))
            parameter.sub_(momentum.lerp_(parameter.grad.cpu(), 0.1).to(parameter.device))


class FlattenedOptimizer:
    options = dcp.StateDictOptions(flatten_optimizer_state_dict=True)

    def state_dict(self):
        return dcp.get_optimizer_state_dict(model, optimizer, options=self.options)

    def load_state_dict(self, saved):
        dcp.set_optimizer_state_dict(model, optimizer, saved, options=self.options)


class Bank:
    def __init__(self):
        self.rows = torch.zeros(ROWS, WIDTH, device=device)

    def state_dict(self):
        return {"rows": self.rows}

    def load_state_dict(self, saved):
        self.rows.copy_(saved["rows"])


def fill(blocks):
    for exponent in range(24, 8, -1):
        with contextlib.suppress(torch.OutOfMemoryError):
            while True:
                blocks.append(torch.empty(1 << exponent, dtype=torch.uint8, device=device))


if option("limit"):
    total = torch.cuda.get_device_properties(device).total_memory
    torch.cuda.set_per_process_memory_fraction(int(option("limit")) / total, device)
torch.manual_seed(0)
model = Network()
if option("spread"):
    optimizer = saved_optimizer = OffloadedMomentum(model.parameters(), {})
elif option("fsdp2"):
    torch.cuda.set_device(device)
    dist.init_process_group("nccl")
    for module in (*model.layers, model):
        fully_shard(module)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    saved_optimizer = FlattenedOptimizer()
else:
    dist.init_process_group("nccl")
    model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = saved_optimizer = torch.optim.AdamW(model.parameters(), fused=True)

bank = Bank()
strided = torch.zeros(WIDTH, ROWS, device=device)[:, ::2].T
items = {"model": model, "optimizer": saved_optimizer, "bank": bank, "strided": strided}
state = types.SimpleNamespace(loop=iter)
if WITH_REKNIT:
    import reknit

    state = reknit.State(**items, snapshot_every=2)
state.total = torch.zeros(4, device=last_device)

blocks = []
torch.manual_seed(RANK)
for epoch in state.loop(range(2)):
    for step in state.loop(range(4 * epoch, 4 * epoch + 4)):
        blocks.clear()
        fault(step)
        optimizer.zero_grad()
        outputs = model(torch.randn(2, WIDTH, device=device))
        outputs.square().mean().backward()
        optimizer.step()
        state.total = state.total + outputs.detach().sum(0)
        bank.rows[step].normal_()
        strided[400 * step].normal_()
        if option("fill") and step >= 4 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            fill(blocks)
blocks.clear()

report("MEMORY", {"peak": torch.cuda.max_memory_allocated(device), "reserved": torch.cuda.max_memory_reserved(device)})
report("CONTEXTS", [index for index in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(index)])
digest = hashlib.sha256()
for tensor in (*model.state_dict().values(), state.total, bank.rows, strided[::400]):
    tensor = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    digest.update(str(tensor.device).encode() + tensor.cpu().numpy().tobytes())
report("RESULT", digest.hexdigest()[:16])
if dist.is_initialized():
    dist.destroy_process_group()
