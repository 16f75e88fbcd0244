"""Trains a small Llama with torchtitan and FSDP2 on CPUs, and writes a digest of each rank's shards to result-RANK."""
import hashlib, json, os, sys
from pathlib import Path
import torch
from torch.distributed.fsdp import FSDPModule
from fault_injection import kill_once_at
import torchtitan_on_cpu
from torchtitan.config import ConfigManager
from torchtitan.models import llama3
from torchtitan.train import Trainer, main

# torchtitan reads sys.argv when it is imported, and the test preloads it before the script is known.
ConfigManager.parse_args.__defaults__ = (sys.argv[1:],)
llama3.llama3_args["tiny"] = llama3.TransformerModelArgs(dim=32, n_layers=2, n_heads=2, vocab_size=64, multiple_of=16)

class Trainer(Trainer):
    def __init__(self, job_config):
        super().__init__(job_config)
        [model] = self.model_parts
        model.norm.register_forward_hook(lambda module, args, output: torch.nn.functional.dropout(output, 0.2))
        for module in model.modules():
            if isinstance(module, FSDPModule):
                module.set_force_sum_reduction_for_comms(True)  # gloo cannot scale gradients while it reduces them.

    def train_step(self, data_iterator):
        super().train_step(data_iterator)
        kill_once_at(self.step)

    def train(self):
        out = Path(os.environ["OUT"])
        out.mkdir(exist_ok=True)
        super().train()
        shards = [parameter.detach().to_local() for parameter in self.model_parts[0].parameters()]
        assert all(shard.isfinite().all() for shard in shards)
        digest = hashlib.sha256(b"".join(shard.numpy().tobytes() for shard in shards)).hexdigest()
        (out / f"result-{os.environ['RANK']}").write_text(json.dumps({"weights": digest, **self.state_dict()}))
        torch.distributed.barrier()

# The test replaces the next line with the recipe in docs/how-to/frameworks.md.
main(Trainer)
