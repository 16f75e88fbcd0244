"""Fine-tunes a pretrained language model with the Trainer of transformers.

The script does not import reknit. With `--attach`, the ranks resume from memory after a failure,
and the same command resumes a job that has stopped.

    pip install '.[transformers]'
    reknit run --attach --job finetune --nproc-per-node 2 examples/finetune.py

It downloads distilgpt2 (350 MB), and trains on Python's documentation unless you pass `--text`.
"""

import argparse
import pydoc_data.topics
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

parser = argparse.ArgumentParser()
parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or a directory")
parser.add_argument("--text", type=Path, help="the text file to train on")
parser.add_argument("--output", default="finetuned", help="the directory for the final model")
parser.add_argument("--steps", type=int, default=50)
parser.add_argument("--batch-size", type=int, default=4, help="the samples per rank and step")
parser.add_argument("--context", type=int, default=64, help="the tokens per sample")
args = parser.parse_args()

training_args = TrainingArguments(
    args.output,
    max_steps=args.steps,
    per_device_train_batch_size=args.batch_size,
    learning_rate=5e-5,
    logging_steps=5,
    save_strategy="no",  # reknit writes the checkpoints.
    ddp_find_unused_parameters=False,
    use_cpu=not torch.cuda.is_available(),  # Otherwise, ranks on CPUs would each train alone.
)

tokenizer = AutoTokenizer.from_pretrained(args.model)
tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
text = args.text.read_text() if args.text else "\n".join(pydoc_data.topics.topics.values())
tokens = torch.tensor(tokenizer(text, verbose=False).input_ids)
samples = tokens.unfold(0, args.context, args.context)
dataset = [{"input_ids": sample, "labels": sample} for sample in samples]

model = AutoModelForCausalLM.from_pretrained(args.model)
trainer = Trainer(model, training_args, train_dataset=dataset, processing_class=tokenizer)
trainer.train()
trainer.save_model()
