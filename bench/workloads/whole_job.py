"""A whole Trainer job, in which sleeps stand for the GPU and for decoding samples.

The script does not import reknit. Each process appends a line `TIME PID PHASE WORK` to a shared
file for each piece of its work.
"""

import argparse
import os
import time
from pathlib import Path

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments, set_seed

FORWARD_SECONDS = 0.05  # For a micro-batch. The backward pass takes twice as long.
DECODE_SECONDS = 0.005  # For a sample.

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("records", type=Path, help="the file that receives the lines")
parser.add_argument("--samples", type=int, default=1280, help="the size of the training set")
parser.add_argument("--held-out", type=int, default=640, help="the size of the evaluation set")
parser.add_argument("--loaders", type=int, default=0, help="the loader processes of each worker")
options = parser.parse_args()
phase = "setup"


def record(work):
    with options.records.open("a") as file:
        print(time.time(), os.getpid(), phase, work, file=file)


class Images(torch.utils.data.Dataset):
    def __init__(self, name, size):
        self.name = name
        self.x = torch.randn(size, 16, generator=torch.Generator().manual_seed(size))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        time.sleep(DECODE_SECONDS)
        record(f"load-{self.name}")
        return {"x": self.x[index], "labels": int(self.x[index, :4].argmax())}


class Classifier(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(16, 32), torch.nn.ReLU(), torch.nn.Linear(32, 4)
        )

    def forward(self, x, labels):
        time.sleep(FORWARD_SECONDS * (3 if self.training else 1))
        record("train" if self.training else "evaluate")
        logits = self.layers(x)
        return {"loss": torch.nn.functional.cross_entropy(logits, labels), "logits": logits}


class Steps(TrainerCallback):
    def on_step_end(self, _args, state, _control, **_):
        record(f"step-{state.global_step}")


def accuracy(result):
    return {"accuracy": float((result.predictions.argmax(1) == result.label_ids).mean())}


set_seed(0)
args = TrainingArguments(
    "out",
    num_train_epochs=2,
    per_device_train_batch_size=8,
    per_device_eval_batch_size=8,
    learning_rate=1e-2,
    logging_steps=10,
    eval_strategy="epoch",
    save_strategy="epoch",
    load_best_model_at_end=True,
    dataloader_num_workers=options.loaders,
    use_cpu=True,
    disable_tqdm=True,
    report_to="none",
    ddp_find_unused_parameters=False,
)
trainer = Trainer(
    Classifier(),
    args,
    train_dataset=Images("train", options.samples),
    eval_dataset=Images("eval", options.held_out),
    callbacks=[Steps()],
    compute_metrics=accuracy,
)
phase = "training"
record("start")
trainer.train()
phase = "after"
record("start")
trainer.evaluate()
trainer.predict(Images("test", options.held_out - 8))  # The workers get unequal shares of it.
trainer.save_model()
record("end")
if torch.distributed.is_initialized():  # Otherwise, gloo sometimes aborts a rank at its exit.
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
