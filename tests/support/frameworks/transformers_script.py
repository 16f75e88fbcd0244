"""A script with a Trainer, as people write it: `transformers_script.py FOLDER EPOCHS PAUSE`."""

import sys
import time

import torch
import transformers
from transformers import EarlyStoppingCallback, TrainerCallback, TrainingArguments

from reknit.transformers import Trainer

folder, epochs, pause = sys.argv[1], int(sys.argv[2]), float(sys.argv[3])
chance = torch.Generator().manual_seed(1)
texts = [torch.randint(0, 32, (6 + number % 7,), generator=chance) for number in range(61)]


class Counts(TrainerCallback):
    """Keeps something of its own, and an average of the weights."""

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
            self.log = open(f"{folder}/log", "a")  # noqa: PTH123, SIM115 - as people do

    def on_step_end(self, args, state, control, model=None, **_):
        self.steps += 1
        self.average.update_parameters(model)
        if state.is_world_process_zero:
            self.log.write(f"{self.steps}\n")
            self.log.flush()
        time.sleep(pause)


def padded(many):
    ids = torch.nn.utils.rnn.pad_sequence(many, batch_first=True)
    mask = torch.nn.utils.rnn.pad_sequence([torch.ones_like(one) for one in many], batch_first=True)
    return {"input_ids": ids, "attention_mask": mask, "labels": ids.masked_fill(mask == 0, -100)}


torch.manual_seed(0)
config = transformers.GPT2Config(vocab_size=32, n_positions=16, n_embd=16, n_layer=1, n_head=2)  # with dropout
config.bos_token_id = config.eos_token_id = 0
args = TrainingArguments(
    folder,
    num_train_epochs=epochs,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=4,
    learning_rate=1e-3,
    eval_strategy="epoch",
    save_strategy="epoch",
    save_total_limit=2,
    load_best_model_at_end=True,
    remove_unused_columns=False,
    report_to="none",
    use_cpu=True,
)
counts = Counts()
trainer = Trainer(
    model=transformers.GPT2LMHeadModel(config),
    args=args,
    data_collator=padded,
    train_dataset=texts,
    eval_dataset=texts[:9],
    callbacks=[counts, EarlyStoppingCallback(100)],
)
trainer.train()
if trainer.is_world_process_zero():
    average = counts.average.state_dict()
    history = [row.get("eval_loss") for row in trainer.state.log_history]
    torch.save(
        {"model": trainer.model.state_dict(), "average": average, "log": history, "steps": counts.steps},
        f"{folder}/end",
    )
