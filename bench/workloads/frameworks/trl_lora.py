"""TRL's SFTTrainer with LoRA on the pretrained distilgpt2."""

import json

from datasets import Dataset
from faults import finish
from peft import LoraConfig
from tiny_gpt import ARGUMENTS, WORLD_SIZE, Faults
from transformers import set_seed
from trl import SFTConfig, SFTTrainer

import reknit.transformers  # reknit

set_seed(0)
words = json.__doc__.split()
texts = Dataset.from_dict(
    {"text": [" ".join(words[start : start + 4]) for start in range(8 * 4 * WORLD_SIZE)]}
)
trainer = SFTTrainer(
    "distilbert/distilgpt2",
    SFTConfig(**ARGUMENTS, bf16=False, max_length=12),
    train_dataset=texts,
    peft_config=LoraConfig(r=4, lora_dropout=0.1, fan_in_fan_out=True, task_type="CAUSAL_LM"),
    callbacks=[Faults()],
)
reknit.transformers.attach(trainer)  # reknit
trainer.train()
finish(trainer.model.state_dict().values())
