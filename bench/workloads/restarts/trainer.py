"""An ordinary fine-tuning script: distilgpt2, a tokenized dataset and two loader workers.

`TEXT` is the file to train on. With `SAVE_AT`, the Trainer saves a checkpoint after that step.
"""

import os

from datasets import load_dataset
from marks import mark
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)
from transformers.trainer_utils import get_last_checkpoint
from warmup import leave_cpu_to_standbys

NAME = "distilbert/distilgpt2"
args = TrainingArguments(
    "output",
    max_steps=10_000,
    use_cpu=True,
    ddp_backend="gloo",
    per_device_train_batch_size=1,
    dataloader_num_workers=2,
    ddp_find_unused_parameters=False,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
tokenizer = AutoTokenizer.from_pretrained(NAME)
tokenizer.pad_token = tokenizer.eos_token
with args.main_process_first():
    texts = load_dataset("text", data_files=os.environ["TEXT"], split="train", cache_dir="cache")
    data = texts.filter(lambda row: len(row["text"]) > 60).map(
        lambda rows: tokenizer(rows["text"], truncation=True, max_length=32),
        batched=True,
        remove_columns="text",
    )
model = AutoModelForCausalLM.from_pretrained(NAME)


class Marks(TrainerCallback):
    def on_train_begin(self, _args, state, _control, optimizer, **_):
        # Every snapshot and every checkpoint reads the state of the optimizer.
        optimizer.optimizer.register_state_dict_pre_hook(lambda _: mark("save", state.global_step))

    def on_step_end(self, _args, state, control, **_):
        mark("step", state.global_step)
        if str(state.global_step) == os.environ.get("SAVE_AT"):
            control.should_save = True
        leave_cpu_to_standbys(2.0)


collator = DataCollatorForLanguageModeling(tokenizer, mlm=False)
trainer = Trainer(model, args, collator, data, callbacks=[Marks()])
trainer.train(get_last_checkpoint("output") if "SAVE_AT" in os.environ else None)
