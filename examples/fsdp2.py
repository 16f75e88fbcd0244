"""Trains a small byte-level transformer with FSDP2 and `reknit.State`.

It uses NCCL and bf16 if the machine has GPUs, with one GPU for each rank, and gloo otherwise. After
a failure, the ranks resume from memory, and the same command resumes a job that has stopped.

    reknit run --job fsdp2 --nproc-per-node 2 examples/fsdp2.py

It trains on Python's documentation unless you pass `--text`.
"""

import argparse
import os
import pydoc_data.topics
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import reknit

VOCABULARY, CONTEXT, WIDTH, HEADS, LAYERS = 256, 64, 64, 4, 2


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.qkv = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.projection = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        query, key, value = self.qkv(x).unflatten(-1, (3 * HEADS, -1)).transpose(1, 2).chunk(3, 1)
        attended = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.projection(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.position = nn.Parameter(torch.randn(CONTEXT, WIDTH))
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        hidden = self.blocks(self.embedding(tokens) + self.position)
        # With three dimensions, the head would return a view, about which FSDP2 warns.
        return self.head(hidden.flatten(0, 1))


parser = argparse.ArgumentParser()
parser.add_argument("--text", type=Path, help="the text file to train on")
parser.add_argument("--output", default="fsdp2.pt", help="the file for the final weights")
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--batch-size", type=int, default=16, help="the samples per rank and step")
args = parser.parse_args()

if torch.cuda.is_available():
    device, dtype = torch.device("cuda", int(os.environ["LOCAL_RANK"])), torch.bfloat16
    torch.cuda.set_device(device)
    dist.init_process_group("nccl")
else:
    device, dtype = torch.device("cpu"), torch.float32
    dist.init_process_group("gloo")

text = args.text.read_text() if args.text else "\n".join(pydoc_data.topics.topics.values())
samples = torch.tensor(list(text.encode())).unfold(0, CONTEXT + 1, CONTEXT)
dataset = TensorDataset(samples[:, :-1], samples[:, 1:])
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, args.batch_size, sampler=sampler)

torch.manual_seed(0)  # Each rank keeps its shard of the same initial weights.
model = Transformer()
mesh = dist.init_device_mesh(device.type, (dist.get_world_size(),))
precision = MixedPrecisionPolicy(param_dtype=dtype, reduce_dtype=torch.float32)
for module in (*model.blocks, model):
    fully_shard(module, mesh=mesh, mp_policy=precision)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs * len(loader))

state = reknit.State(model=model, optimizer=optimizer, scheduler=scheduler)
for epoch in state.loop(range(args.epochs)):
    sampler.set_epoch(epoch)
    for inputs, targets in state.loop(loader):
        logits = model(inputs.to(device))
        loss = F.cross_entropy(logits.float(), targets.to(device).flatten())
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        reknit.log(loss=loss)
    if dist.get_rank() == 0:
        print(f"epoch {epoch}: loss {loss.item():.4f}")

# All ranks take part in gathering the weights, and rank 0 receives them.
options = StateDictOptions(full_state_dict=True, cpu_offload=True)
weights = get_model_state_dict(model, options=options)
if dist.get_rank() == 0:
    torch.save(weights, args.output)
dist.destroy_process_group()
