"""The Trainer of transformers with FSDP2.

On CPUs, `fsdp=True` would use DDP, so the model is sharded when it loads.
"""

import os
from pathlib import Path

import torch.distributed as dist
from faults import finish
from tiny_gpt import ARGUMENTS, WORLD_SIZE, Faults, Tokens
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed
from transformers.distributed import DistributedConfig

import reknit.transformers  # reknit

dist.init_process_group("gloo")
set_seed(0)
initial = Path(os.environ["OUT"], "initial")
sizes = {
    "vocab_size": 64,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
}
LlamaForCausalLM(LlamaConfig(attention_dropout=0.1, **sizes)).save_pretrained(initial)
dist.barrier()
model = LlamaForCausalLM.from_pretrained(
    initial, distributed_config=DistributedConfig(fsdp_size=WORLD_SIZE)
)
trainer = Trainer(
    model, TrainingArguments(**ARGUMENTS), train_dataset=Tokens(), callbacks=[Faults()]
)
reknit.transformers.attach(trainer)  # reknit
trainer.train()
weights = trainer.model.state_dict().values()
assert isinstance(trainer.model, FSDPModule)
assert all(isinstance(tensor, DTensor) for tensor in weights)
finish(weights)
