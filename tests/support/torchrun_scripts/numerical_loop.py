"""Trains for 40 steps, with tensors that are intentionally not finite or not equal across ranks.

    nan=, flip=, kill=  Inject these faults; see numerical_common.py.
    replay_kill=        Kill the rank in the replay that follows a flipped bit.
    term=               Send SIGTERM to the rank.
    stop=               Wait for the file `continue`.
    late_nan=           Inject NaN after the last step of an epoch.
    bad_sample=N        This sample always contains NaN.
    guard=N, leave=N    In this step, raise an error if the loss is NaN, or leave the loops.
    local_sgd=N         Stop reducing the gradients from this step on.
    accumulate=N, fsdp2, fp16, cuda, subgroups, plain
"""
import atexit, contextlib, os, signal, time, types
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from numerical_common import RANK, corrupt, fires, option, result

is_replay = os.path.exists("fault-flip-0")
device = "cuda" if option("cuda") else "cpu"
if option("cuda"):
    import shared_gpu
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if option("cuda") else "gloo")
torch.manual_seed(0)
data = torch.randn(80 * dist.get_world_size(), 8)
if option("bad_sample"):
    data[int(option("bad_sample")), 3] = torch.nan
loader = DataLoader(TensorDataset(data), 4, sampler=DistributedSampler(data, shuffle=False))
network = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Dropout(0.1), nn.Linear(16, 1))
network.mask = nn.Parameter(torch.tensor([0, 0, 0, -torch.inf]), requires_grad=False)
network.private = nn.Parameter(torch.zeros(4), requires_grad=False)
network.register_buffer("minimum", torch.zeros(()))
network.register_buffer("placeholder", torch.tensor(torch.nan))
network.register_buffer("ballast", torch.zeros(200_000))  # It exceeds the smallest --snapshot-memory.
network.to(device)
if option("fsdp2"):
    from torch.distributed.fsdp import fully_shard
    model = fully_shard(network, mesh=dist.init_device_mesh(device, (dist.get_world_size(),)))
else:
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(network, ["private"])
    group = dist.new_subgroups_by_enumeration([[0, 1], [2]])[0] if option("subgroups") else None
    model = DistributedDataParallel(network, process_group=group)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scaler = torch.amp.GradScaler(device, init_scale=2.0**20, growth_interval=2, enabled=bool(option("fp16")))
state = types.SimpleNamespace(loop=iter, step=0, overflows=0)
if not option("plain"):
    import reknit
    state = reknit.State(model=model, optimizer=optimizer, scaler=scaler, step=0, overflows=0, snapshot_every=8, replicas_may_differ=bool(option("local_sgd", 0)))
accumulation = int(option("accumulate", 1))
last_step = int(option("leave", 99))
for epoch in state.loop(range(2)):
    for (inputs,) in state.loop(loader):
        if state.step % accumulation == 0:
            optimizer.zero_grad()  # The gradients of an overflow remain until the next step.
        state.step += 1
        step = state.step
        if fires("flip", step):
            network[3].weight.data.view(torch.int32)[0, 0] ^= 1 << 22
        if fires("stop", step):
            print("waiting for the stop", flush=True)
            while not os.path.exists("continue"):
                time.sleep(0.2)
        if fires("term", step):
            os.kill(os.getpid(), signal.SIGTERM)
        if fires("kill", step) or (is_replay and fires("replay_kill", step)):
            os.kill(os.getpid(), signal.SIGKILL)
        inputs = inputs.to(device)
        with model.no_sync() if step >= int(option("local_sgd", 99)) else contextlib.nullcontext():
            with torch.autocast(device, torch.float16, enabled=scaler.is_enabled()):
                loss = (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()
            if str(step) == option("guard") and loss.isnan():
                raise FloatingPointError("the loss is NaN")
            scaler.scale(corrupt(loss, step)).backward()
        if step % accumulation == 0:
            scale = scaler.get_scale()
            scaler.step(optimizer)
            scaler.update()
            state.overflows += scaler.get_scale() < scale
        network.private.data += RANK
        network.minimum.fill_(torch.inf if step % 16 == 0 else 1)
        network.placeholder.fill_(torch.nan if step % 16 == 0 else 1)
        if step == last_step:
            with torch.no_grad():
                model(inputs)  # FSDP2 keeps the gathered parameters, with the infinity of another rank's shard.
            break
    if state.step == last_step:
        break
    if fires("late_nan", state.step):
        network[0].bias.data.fill_(torch.nan)
assert bool(state.overflows) == scaler.is_enabled()
result(network)
dist.barrier()
if option("plain"):
    atexit.register(os._exit, 0)  # Under torchrun, gloo can abort a finalizing process.
else:
    dist.destroy_process_group()
