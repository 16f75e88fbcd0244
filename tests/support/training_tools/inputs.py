"""A tiny language model, its data and the settings with which training tools fine-tune it."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

STEPS = 30
_SAMPLES = 192  # An epoch has 12 steps on two ranks.
_SPECIAL_TOKENS = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
_VOCABULARY_SIZE = 384
_CHAT_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m['role'] }}\n{{ m['content'] }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
TRAINING_ARGUMENTS = {
    "output_dir": "out",
    "per_device_train_batch_size": 4,
    "gradient_accumulation_steps": 2,
    "max_steps": STEPS,
    "learning_rate": 0.001,
    "logging_steps": 1,
    "save_steps": 10,
    "save_total_limit": 2,
    "report_to": "none",
    "disable_tqdm": True,
    "use_cpu": True,
}


def trl_settings(inputs: Path) -> dict[str, Any]:
    """Return the settings of `trl sft` for full fine-tuning."""
    return TRAINING_ARGUMENTS | {
        "model_name_or_path": str(inputs / "model"),
        "dataset_name": str(inputs / "chat"),
        "bf16": False,
        "gradient_checkpointing": False,
    }


def llamafactory_settings(inputs: Path) -> dict[str, Any]:
    """Return the settings of LLaMA-Factory for LoRA."""
    return TRAINING_ARGUMENTS | {
        "model_name_or_path": str(inputs / "model"),
        "dataset_dir": str(inputs / "alpaca"),
        "dataset": "sort",
        "template": "chatml",
        "stage": "sft",
        "do_train": True,
        "finetuning_type": "lora",
        "lora_dropout": 0.1,
        "overwrite_output_dir": True,  # The tool's examples set this, which disables its resume.
        "ddp_backend": "gloo",
    }


def write_inputs(directory: Path, dropout: float = 0.1) -> Path:
    """Write `model`, and one dataset in the formats `chat`, `preferences` and `alpaca`.

    Return the directory. With dropout, an exact resume must restore the random generators.
    """
    generator = random.Random(0)
    rows, chats, preferences = [], [], []
    for _ in range(_SAMPLES):
        numbers = generator.sample(range(100), generator.randint(2, 8))
        question, answer = f"Sort {numbers}", str(sorted(numbers))
        rows.append({"instruction": question, "input": "", "output": answer})
        messages = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        chats.append(json.dumps({"messages": messages}))
        preference = {"prompt": question, "chosen": f" {answer}", "rejected": f" {numbers}"}
        preferences.append(json.dumps(preference))

    for name in ("model", "chat", "preferences", "alpaca"):
        (directory / name).mkdir(parents=True)
    (directory / "chat/train.jsonl").write_text("\n".join(chats))
    (directory / "preferences/train.jsonl").write_text("\n".join(preferences))
    (directory / "alpaca/sort.json").write_text(json.dumps(rows))
    (directory / "alpaca/dataset_info.json").write_text('{"sort": {"file_name": "sort.json"}}')
    _write_model(directory / "model", chats, dropout)
    return directory


def _write_model(directory: Path, texts: list[str], dropout: float) -> None:
    import torch
    from tokenizers import ByteLevelBPETokenizer
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(
        texts, vocab_size=_VOCABULARY_SIZE, special_tokens=_SPECIAL_TOKENS, show_progress=False
    )
    tokenizer.save(str(directory / "tokenizer.json"))
    padding, start, end = _SPECIAL_TOKENS
    PreTrainedTokenizerFast(
        tokenizer_file=str(directory / "tokenizer.json"),
        pad_token=padding,
        bos_token=start,
        eos_token=end,
        chat_template=_CHAT_TEMPLATE,
    ).save_pretrained(directory)

    config = LlamaConfig(
        vocab_size=_VOCABULARY_SIZE,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
        max_position_embeddings=256,
        attention_dropout=dropout,
        pad_token_id=0,
    )
    torch.manual_seed(0)
    LlamaForCausalLM(config).save_pretrained(directory)
