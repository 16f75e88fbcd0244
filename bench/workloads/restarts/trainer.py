"""An ordinary fine-tuning script, which does not import reknit."""

import argparse
import time
from pathlib import Path

import torch
from marks import mark
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    GPT2Config,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)
from transformers.trainer_utils import get_last_checkpoint
from warmup import leave_cpu_to_standbys

NAME = "distilbert/distilgpt2"
TOKENS = 32

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--batch-size", type=int, default=2)
parser.add_argument("--accumulation", type=int, default=1)
parser.add_argument("--text", help="a file to tokenize and load with two loader workers")
parser.add_argument("--tiny", action="store_true", help="train a tiny model instead of distilgpt2")
parser.add_argument("--lora", action="store_true", help="train only adapters")
parser.add_argument("--setup", type=float, default=0, help="seconds of sleep before the training")
parser.add_argument("--pause", type=float, default=0, help="seconds of sleep per micro-batch")
parser.add_argument("--save-at", type=int, help="save after this step, and resume from there")
options = parser.parse_args()

torch.manual_seed(0)
args = TrainingArguments(
    "output",
    max_steps=10_000,
    use_cpu=True,
    per_device_train_batch_size=options.batch_size,
    gradient_accumulation_steps=options.accumulation,
    dataloader_num_workers=2 if options.text else 0,
    ddp_find_unused_parameters=False,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
if options.text:
    from datasets import load_dataset

    tokenizer = AutoTokenizer.from_pretrained(NAME)
    tokenizer.pad_token = tokenizer.eos_token
    with args.main_process_first():
        texts = load_dataset("text", data_files=options.text, split="train", cache_dir="cache")
        data = texts.filter(lambda row: len(row["text"]) > 60).map(
            lambda rows: tokenizer(rows["text"], truncation=True, max_length=TOKENS),
            batched=True,
            remove_columns="text",
        )
    collator = DataCollatorForLanguageModeling(tokenizer, mlm=False)
    vocabulary = len(tokenizer)
else:
    vocabulary = 256
    data = [{"input_ids": row, "labels": row} for row in torch.randint(vocabulary, (4096, TOKENS))]
    collator = None

if options.tiny:
    config = GPT2Config(vocab_size=vocabulary, n_positions=TOKENS, n_embd=32, n_layer=2, n_head=2)
    model = AutoModelForCausalLM.from_config(config)
else:
    model = AutoModelForCausalLM.from_pretrained(NAME)
if options.lora:
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
time.sleep(options.setup)  # This stands for loading a large model.

micro_batches = 0


@model.register_forward_pre_hook
def count_and_pause(*_):
    global micro_batches  # noqa: PLW0603 - reknit would restore an attribute of the callback.
    micro_batches += 1
    time.sleep(options.pause)  # This stands for a GPU's work.


class Marks(TrainerCallback):
    def on_step_end(self, _args, state, control, **_):
        global micro_batches  # noqa: PLW0603
        is_main = state.is_world_process_zero
        mark("step", state.global_step, is_main=is_main, micro_batches=micro_batches)
        micro_batches = 0
        if state.global_step == options.save_at:
            control.should_save = True
        leave_cpu_to_standbys(2.0)


trainer = Trainer(model, args, collator, data, callbacks=[Marks()])
Path("output").mkdir(exist_ok=True)  # The Trainer creates it only on rank 0, perhaps too late.
trainer.train(get_last_checkpoint("output") if options.save_at else None)
