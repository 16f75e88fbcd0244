"""Counts the loader's worker processes after a Trainer has stopped within an epoch."""
import gc, multiprocessing
import torch, transformers
from reknit.transformers import attach

gc.disable()  # Large jobs often do this, because a collection on one rank delays all ranks.
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=8, n_embd=4, n_layer=1, n_head=1))
data = [{"input_ids": torch.arange(4), "labels": torch.arange(4)}] * 64
args = transformers.TrainingArguments(
    "output", use_cpu=True, report_to="none", save_strategy="no", max_steps=2, dataloader_num_workers=2
)
trainer = transformers.Trainer(model, args, train_dataset=data)
attach(trainer)
trainer.train()
print("RESULT", len(multiprocessing.active_children()))
