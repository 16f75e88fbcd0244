"""Training with `reknit.State`: a DDP or FSDP2 model, an adversarial critic, and an EMA that only rank 0 updates.

Options come from the environment. FSDP shards the model. FAULTS lists `rank:step:action` items, separated by commas. Each happens once, at
the end of that step. The action `kill` kills the rank, and `pause` holds it until the file `continue-STEP` exists.
Each rank appends its steps to `steps-RANK.jsonl`, and rank 0 prints a line that starts with RESULT.
"""

import hashlib
import json
import os
import random
import signal
import time
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.nn
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import reknit

option = os.environ.get
sharded = bool(option("FSDP"))
dist.init_process_group("gloo")
rank = dist.get_rank()


class Augmented(Dataset):
    def __init__(self):
        generator = torch.Generator().manual_seed(0)
        self.x, self.y = torch.randn(2, int(option("SAMPLES", "96")), 16, generator=generator)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        with Path(f"loaded-{rank}").open("a") as loaded:
            print(index, file=loaded)
        noise = torch.randn(16) + random.random() + np.random.rand()
        return index, self.x[index] + 0.1 * noise, self.y[index]


def inject_faults(step):
    for fault in filter(None, option("FAULTS", "").split(",")):
        victim, at, action = fault.split(":")
        marker = Path(f"{action}-{at}")
        if int(victim) == rank and int(at) == step and not marker.exists():
            marker.touch()
            if action == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            while not Path(f"continue-{at}").exists():
                time.sleep(0.01)


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


torch.manual_seed(0)
norm = getattr(nn, option("NORM", "BatchNorm1d"))
model = nn.Sequential(
    nn.Linear(16, 128), norm(128), nn.GELU(), nn.Dropout(0.1), nn.Linear(128, 127), nn.Linear(127, 16)
)
critic = DistributedDataParallel(nn.Sequential(nn.Linear(16, 64), nn.GELU(), nn.Linear(64, 1)))
ema = torch.optim.swa_utils.AveragedModel(model)
if sharded:
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(model)
else:
    model = DistributedDataParallel(model, bucket_cap_mb=0.01)
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
critic_optimizer = torch.optim.AdamW(critic.parameters(), 1e-3)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
data = Augmented()
loader = DataLoader(data, 4, sampler=DistributedSampler(data))
for seed in (torch.manual_seed, random.seed, np.random.seed):
    seed(1 + rank)
history = []

state = reknit.State(
    model=model,
    critic=critic,
    ema=ema,
    optimizer=optimizer,
    critic_optimizer=critic_optimizer,
    scheduler=scheduler,
    step=0,
    epochs=0,
    loss_sum=0.0,
    history=history,
    snapshot_every=int(option("SNAPSHOT_EVERY", "0")) or None,
    on_resize=lambda old, new: print(f"RESIZED {old} {new}\n", end=""),
)
for epoch in state.loop(range(int(option("EPOCHS", "3")))):
    state.epochs += 1
    loader.sampler.set_epoch(state.epochs)
    for indices, x, y in state.loop(loader):
        output = model(x)
        critic_optimizer.zero_grad()
        scores = critic(torch.cat([y, output.detach()]))
        (F.softplus(-scores[: len(y)]) + F.softplus(scores[len(y) :])).mean().backward()
        critic_optimizer.step()
        loss = F.mse_loss(output, y)
        if not sharded:
            logits = y @ torch.cat(torch.distributed.nn.all_gather(output)).T
            contrastive = F.cross_entropy(logits, torch.arange(len(y)) + rank * len(y))
            loss = loss + contrastive + F.softplus(-critic.module(output)).mean()
        loss.backward()
        state.step += 1
        if state.step % int(option("ACCUMULATE", "1")) == 0:
            optimizer.step()
            optimizer.zero_grad()
        if not sharded and state.step % 5 == 0 and rank == 0:
            ema.update_parameters(model.module)
        state.loss_sum += loss.item()  # Differs between ranks.
        with Path(f"steps-{rank}.jsonl").open("a") as steps:
            record = {"step": state.step, "epoch": epoch, "size": dist.get_world_size(), "samples": indices.tolist()}
            print(json.dumps(record), file=steps)
        if option("SLOW_UNTIL_SIZE") not in (None, str(dist.get_world_size())):
            time.sleep(0.5)  # Leaves the test minutes in which to change the job.
        inject_faults(state.step)
    scheduler.step()
    history.append(loss.item())

weights = {name: whole(tensor) for name, tensor in model.state_dict().items()}
digest = hashlib.sha256(repr((state.loss_sum, history, state.epochs)).encode())
for tensor in (*weights.values(), *critic.state_dict().values(), *ema.state_dict().values()):
    digest.update(tensor.numpy().tobytes())
digests = [None] * dist.get_world_size()
dist.all_gather_object(digests, digest.hexdigest()[:12])
if rank == 0:
    torch.save(weights, "weights.pt")
    print(f"RESULT {'-'.join(digests)} steps={state.step} ema_updates={ema.n_averaged}")
dist.destroy_process_group()
