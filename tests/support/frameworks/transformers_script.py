"""A typical script for the transformers Trainer: `transformers_script.py DIRECTORY`.

With DIE_DURING_SAVE, the main process dies once while it writes the second checkpoint, and training is slow until its
replacement has joined.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import transformers
from transformers import EarlyStoppingCallback, TrainerCallback, TrainingArguments

from reknit.transformers import Trainer

directory, epochs, died = sys.argv[1], 12, Path("died")
generator = torch.Generator().manual_seed(1)
texts = [torch.randint(0, 32, (6 + number % 7,), generator=generator) for number in range(61)]


class Counts(TrainerCallback):
    """Counts the steps and keeps an average of the weights."""

    def __init__(self):
        self.steps, self.average, self.log = 0, None, None

    def state_dict(self):
        return {"steps": self.steps, "average": self.average.state_dict()}

    def load_state_dict(self, state):
        self.steps = state["steps"]
        self.average.load_state_dict(state["average"])

    def on_train_begin(self, args, state, control, model=None, **_):
        self.average = torch.optim.swa_utils.AveragedModel(
            model, multi_avg_fn=torch.optim.swa_utils.get_ema_multi_avg_fn()
        )
        if state.is_world_process_zero:
            self.log = open(f"{directory}/log", "a")  # noqa: PTH123, SIM115 - Users' callbacks do this.

    def on_step_end(self, args, state, control, model=None, **_):
        self.steps += 1
        self.average.update_parameters(model)
        if state.is_world_process_zero:
            self.log.write(f"{self.steps}\n")
            self.log.flush()


class Model(transformers.GPT2LMHeadModel):
    def save_pretrained(self, path, *args, **options):
        if "DIE_DURING_SAVE" in os.environ and path.endswith("-8") and not died.exists():
            died.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        super().save_pretrained(path, *args, **options)


def wait_for_replacement(module, _inputs):
    if module.training and died.exists() and trainer.state.global_step > 0 and trainer.ring.size < 2:
        time.sleep(0.75)


def padded(many):
    ids = torch.nn.utils.rnn.pad_sequence(many, batch_first=True)
    mask = torch.nn.utils.rnn.pad_sequence([torch.ones_like(one) for one in many], batch_first=True)
    return {"input_ids": ids, "attention_mask": mask, "labels": ids.masked_fill(mask == 0, -100)}


torch.manual_seed(0)
config = transformers.GPT2Config(vocab_size=32, n_positions=16, n_embd=16, n_layer=1, n_head=2)  # with dropout
config.bos_token_id = config.eos_token_id = 0
args = TrainingArguments(
    directory,
    num_train_epochs=epochs,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=4,
    learning_rate=1e-3,
    eval_strategy="epoch",
    save_strategy="epoch",
    load_best_model_at_end=True,
    remove_unused_columns=False,
    report_to="none",
    use_cpu=True,
)
counts = Counts()
trainer = Trainer(
    model=Model(config),
    args=args,
    data_collator=padded,
    train_dataset=texts,
    eval_dataset=texts[:9],
    callbacks=[counts, EarlyStoppingCallback(100)],
)
trainer.model.register_forward_pre_hook(wait_for_replacement)
trainer.train()
trainer.save_model(f"{directory}/final")
assert Path(directory, "final", "model.safetensors").exists()  # All workers wait for the main process.
print("RESULT finished", flush=True)
if trainer.is_world_process_zero():
    average = counts.average.state_dict()
    history = [row["eval_loss"] for row in trainer.state.log_history if "eval_loss" in row]
    torch.save(
        {"model": trainer.model.state_dict(), "average": average, "log": history, "steps": counts.steps},
        f"{directory}/end",
    )
