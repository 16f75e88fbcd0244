"""Fine-tunes distilgpt2 with AdamW, in ring mode or with DDP, for `bench/memory.py`."""

from __future__ import annotations

import argparse
import contextlib

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset
from transformers import AutoModelForCausalLM

parser = argparse.ArgumentParser()
parser.add_argument("system", choices=("ring", "ddp"))
parser.add_argument("--slots", type=int, default=8)
parser.add_argument("--steps", type=int, default=4)
parser.add_argument("--tokens", type=int, default=64, help="tokens per micro-batch")
args = parser.parse_args()

torch.manual_seed(0)
model = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2").train()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
texts = torch.randint(0, model.config.vocab_size, (args.steps * args.slots, args.tokens))

if args.system == "ring":
    import reknit

    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        for step in ring.steps(TensorDataset(texts), micro_batch=1, slots=args.slots):
            for (tokens,) in step:
                step.backward(model(tokens, labels=tokens).loss)
            optimizer.step()
else:
    dist.init_process_group("gloo")
    parallel = DistributedDataParallel(model)
    for batch in texts.split(args.slots):
        own = batch.chunk(dist.get_world_size())[dist.get_rank()].split(1)
        for number, tokens in enumerate(own, 1):
            with contextlib.nullcontext() if number == len(own) else parallel.no_sync():
                (parallel(tokens, labels=tokens).loss / len(own)).backward()
        optimizer.step()
        optimizer.zero_grad()
    if dist.get_rank() == 0:
        torch.save(
            {"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "checkpoint.pt"
        )
    dist.barrier()
    dist.destroy_process_group()
