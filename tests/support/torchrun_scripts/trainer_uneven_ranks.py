"""A Trainer that buffers generations as TRL does. Only rank 1 has an unserializable buffer and an unseeded teacher."""
import os
import torch
import torch.distributed as dist
from torch import nn
from transformers import Trainer, TrainingArguments
from fault_injection import kill_if_requested
import reknit.transformers

rank = int(os.environ["RANK"])

class OnlineTrainer(Trainer):
    __module__ = "trl.trainer"

    def compute_loss(self, model, inputs, **_):
        kill_if_requested()
        generating = torch.tensor(int(self._buffered_inputs is None))
        dist.all_reduce(generating)
        assert generating != 1, "only one rank generates"
        if generating:
            self._buffered_inputs = [object() if rank else torch.ones(1)]
        return model(inputs["input"]).square().mean()

args = TrainingArguments("out", max_steps=6, use_cpu=True, save_strategy="no", report_to=[], disable_tqdm=True)
trainer = OnlineTrainer(nn.Linear(2, 2), args, train_dataset=[{"input": torch.ones(2)}] * 128)
trainer._buffered_inputs = None
trainer.teacher = nn.Linear(2, 2, bias=False).requires_grad_(False)
trainer.teacher.weight.fill_(rank * os.getpid())
reknit.transformers.attach(trainer, reknit.State(snapshot_every=1))
trainer.train()
dist.barrier()
dist.destroy_process_group()
