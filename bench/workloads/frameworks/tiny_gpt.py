"""The model, the data and the arguments of the Trainer scripts.

Environment variables set their sizes.
"""

import os
import time

import torch
from faults import step_done
from transformers import GPT2Config, GPT2LMHeadModel, TrainerCallback

WORLD_SIZE = int(os.environ.get("WORLD_SIZE", "1"))
ARGUMENTS = {
    "output_dir": os.path.join(os.environ["OUT"], "output"),  # noqa: PTH118
    "use_cpu": True,
    "ddp_backend": "gloo",
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "num_train_epochs": int(os.environ.get("EPOCHS", "3")),
    "dataloader_num_workers": int(os.environ.get("WORKERS", "0")),
    "dataloader_pin_memory": False,
    "ddp_find_unused_parameters": False,
    "learning_rate": 1e-3,
    "logging_steps": 5,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
}


class Tokens(torch.utils.data.Dataset):
    """Random sequences, each of which takes `SAMPLE_SECONDS` to load."""

    def __init__(self):
        self.rows = torch.randint(
            64, (int(os.environ.get("STEPS_PER_EPOCH", "8")) * 4 * WORLD_SIZE, 32)
        )
        self.seconds = float(os.environ.get("SAMPLE_SECONDS", "0"))

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        time.sleep(self.seconds)
        return {"input_ids": self.rows[index], "labels": self.rows[index]}


class Faults(TrainerCallback):
    def on_step_end(self, _, state, *__, **___):
        step_done(state.global_step)


def create_model():
    """Return a GPT-2 with its default dropout of 0.1."""
    width = int(os.environ.get("WIDTH", "32"))
    config = GPT2Config(
        vocab_size=64,
        n_positions=32,
        n_embd=width,
        n_layer=2,
        n_head=2,
        bos_token_id=0,
        eos_token_id=0,
    )
    return GPT2LMHeadModel(config)
