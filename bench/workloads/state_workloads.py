"""The training scripts of `bench/state.py`: `state_workloads.py WORKLOAD MODE STEPS`.

The MODEs `reference` and `peer` train without `reknit.State`. A peer waits after its warmup until
the benchmark removes the file `waiting`. `kills` takes a snapshot after every step. `default` and
`overhead` use the default interval, and `overhead` aligns the ranks after each step. Each rank
appends its steps to `steps-RANK.jsonl`.

Each step of the WORKLOAD `idle` also sleeps, as if it waited for a GPU. If the file `stable-at-N`
exists, the job continues after step N as if it had trained for a day without a failure.
"""

import gc
import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import models
import torch
import torch.distributed as dist
import torch.distributed.nn
import torch.nn.functional as F
from paused_clock import exclude_pauses_from_clock, sleep_without_pauses
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

PEER_WARMUP_STEPS = 3  # DDP rebuilds its buckets in the second step.
IDLE_SECONDS = 0.2
DAY = 86_400.0

workload, mode, steps = sys.argv[1], sys.argv[2], int(sys.argv[3])
dist.init_process_group("gloo")
rank = dist.get_rank()


class Trap:
    """A state item that kills its rank during a snapshot or a restore, on request."""

    snapshots = 0

    def state_dict(self):
        self.snapshots += 1
        self.spring("snapshot")

    def load_state_dict(self, _):
        self.spring("restore")

    def spring(self, moment):
        trap = Path(f"kill-{rank}-in-{moment}")
        if trap.exists():
            trap.unlink()
            os.kill(os.getpid(), signal.SIGKILL)


def skip_a_day():
    """Give `State` the uptime of a day. A checkpoint is then due."""
    from reknit.worker.restart.schedule import Schedule

    (schedule,) = (item for item in gc.get_objects() if type(item) is Schedule)
    schedule.stable_since -= DAY
    schedule.checkpoint_time -= DAY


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


def mlp():
    model = DistributedDataParallel(models.mlp())
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    inputs, labels = models.vectors().tensors

    def step(_):
        batch = torch.randint(len(inputs), (models.BATCH // dist.get_world_size(),))
        F.cross_entropy(model(inputs[batch]), labels[batch]).backward()
        optimizer.step()
        optimizer.zero_grad()

    return {"model": model, "optimizer": optimizer}, step


def small_model():
    net = nn.Sequential(
        nn.Linear(64, 256), nn.BatchNorm1d(256), nn.GELU(), nn.Dropout(0.1), nn.Linear(256, 64)
    )
    ema = torch.optim.swa_utils.AveragedModel(net)
    critic = DistributedDataParallel(
        nn.Sequential(nn.Linear(64, 256), nn.GELU(), nn.Linear(256, 1))
    )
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
        if workload == "idle":
            sleep_without_pauses(IDLE_SECONDS)
            if Path(f"stable-at-{number}").exists():
                skip_a_day()

    items = {"model": model, "optimizer": optimizer}
    return items | {"ema": {"ema": ema}, "gan": {"critic": critic, "other": critic_optimizer}}.get(
        workload, {}
    ), step


def train():
    """Train, and return this rank's weights and buffers."""
    torch.manual_seed(0)
    items, step = {"distilgpt2": language_model, "mlp": mlp}.get(workload, small_model)()
    torch.manual_seed(1 + rank)
    loop, trap = range(1, steps + 1), Trap()
    if mode not in ("reference", "peer"):
        import reknit

        loop = reknit.State(**items, trap=trap, snapshot_every=1 if mode == "kills" else None).loop(
            loop
        )
    attempt = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    with Path(f"steps-{rank}.jsonl").open("a", buffering=1) as log:
        ended = time.time()
        for number in loop:
            record = {
                "step": number,
                "attempt": attempt,
                "pid": os.getpid(),
                "between": (ended, time.time()),
            }
            step(number)
            log.write(
                json.dumps(record | {"time": time.time(), "snapshots": trap.snapshots}) + "\n"
            )
            if mode == "overhead":
                dist.barrier()  # Waiting for a slower rank must not count as time between steps.
            if mode == "peer" and number == PEER_WARMUP_STEPS and rank == 0:
                (gate := Path("waiting")).touch()
                while gate.exists():
                    time.sleep(0.05)
            ended = time.time()
    tensors = [
        tensor
        for item in items.values()
        if isinstance(item, nn.Module)
        for tensor in item.state_dict().values()
    ]
    return [tensor.to_local() if hasattr(tensor, "to_local") else tensor for tensor in tensors]


if mode in ("default", "peer"):
    exclude_pauses_from_clock()
weights = train()
digest = hashlib.sha256()
for tensor in weights:
    digest.update(tensor.contiguous().numpy())
Path(f"result-{rank}.json").write_text(json.dumps({"digest": digest.hexdigest()}))
dist.barrier()
dist.destroy_process_group()
