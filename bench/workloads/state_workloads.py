"""The training scripts of `bench/state.py`: `state_workloads.py WORKLOAD MODE STEPS`.

MODE `reference` trains with stock DDP or FSDP and then with `reknit.State`, and compares the weights. `kills` takes a
snapshot after every step. `overhead` uses the default interval. Each rank appends its steps to `steps-RANK.jsonl`.
"""

import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.nn
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import reknit

workload, mode, steps = sys.argv[1], sys.argv[2], int(sys.argv[3])
dist.init_process_group("gloo")
rank = dist.get_rank()


class Trap:
    """A state item that kills its rank in the middle of a snapshot or a restore when the benchmark requests it."""

    def state_dict(self):
        self.spring("snapshot")

    def load_state_dict(self, _):
        self.spring("restore")

    def spring(self, moment):
        trap = Path(f"kill-{rank}-in-{moment}")
        if trap.exists():
            trap.unlink()
            os.kill(os.getpid(), signal.SIGKILL)


def language_model():
    from transformers import AutoModelForCausalLM, AutoTokenizer

    name = "distilbert/distilgpt2"
    tokens = AutoTokenizer.from_pretrained(name)(json.__doc__, return_tensors="pt").input_ids[0]
    model = DistributedDataParallel(AutoModelForCausalLM.from_pretrained(name).train())
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)

    def step(_):
        start = int(torch.randint(len(tokens) - 32, ()))
        batch = tokens[None, start : start + 32]
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    return {"model": model, "optimizer": optimizer}, step


def small_model():
    net = nn.Sequential(nn.Linear(64, 256), nn.BatchNorm1d(256), nn.GELU(), nn.Dropout(0.1), nn.Linear(256, 64))
    ema = torch.optim.swa_utils.AveragedModel(net)
    critic = DistributedDataParallel(nn.Sequential(nn.Linear(64, 256), nn.GELU(), nn.Linear(256, 1)))
    model = fully_shard(net) if workload == "fsdp" else DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), 1e-3, momentum=0.9)
    critic_optimizer = torch.optim.SGD(critic.parameters(), 1e-3, momentum=0.9)

    def step(number):
        x = torch.randn(128, 64)
        output, y = model(x), x.flip(1).tanh()
        if workload == "gan":
            critic_optimizer.zero_grad()
            scores = critic(torch.cat([y, output.detach()]))
            (F.softplus(-scores[: len(y)]) + F.softplus(scores[len(y) :])).mean().backward()
            critic_optimizer.step()
            loss = F.softplus(-critic.module(output)).mean()
        elif workload == "contrastive":
            logits = y @ torch.cat(torch.distributed.nn.all_gather(output)).T
            loss = F.cross_entropy(logits, torch.arange(len(y)) + rank * len(y))
        else:
            loss = F.mse_loss(output, y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if workload == "ema" and number % 10 == 0 and rank == 0:
            ema.update_parameters(net)

    items = {"model": model, "optimizer": optimizer}
    return items | {"ema": {"ema": ema}, "gan": {"critic": critic, "other": critic_optimizer}}.get(workload, {}), step


def train(*, with_state):
    """Train, and return this rank's weights and buffers."""
    torch.manual_seed(0)
    items, step = language_model() if workload == "distilgpt2" else small_model()
    torch.manual_seed(1 + rank)
    loop = range(1, steps + 1)
    if with_state:
        loop = reknit.State(**items, trap=Trap(), snapshot_every=1 if mode == "kills" else None).loop(loop)
    attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    with Path(f"steps-{rank}.jsonl").open("a", buffering=1) as log:
        ended = time.time()
        for number in loop:
            between = time.time() - ended
            step(number)
            record = {"step": number, "attempt": attempt, "pid": os.getpid(), "time": time.time(), "between": between}
            log.write(json.dumps(record) + "\n")
            if mode == "overhead":
                dist.barrier()  # Waiting for a slower rank must not count as time between steps.
            ended = time.time()
    tensors = [
        tensor for item in items.values() if isinstance(item, nn.Module) for tensor in item.state_dict().values()
    ]
    return [tensor.to_local() if hasattr(tensor, "to_local") else tensor for tensor in tensors]


stock = train(with_state=False) if mode == "reference" else None
weights = train(with_state=True)
digest = hashlib.sha256()
for tensor in weights:
    digest.update(tensor.contiguous().numpy())
difference = max(
    float((ours - theirs).double().abs().max() / max(1.0, theirs.double().abs().max()))
    for ours, theirs in zip(weights, stock or weights, strict=True)
)
Path(f"result-{rank}.json").write_text(json.dumps({"digest": digest.hexdigest(), "difference": difference}))
dist.barrier()
dist.destroy_process_group()
