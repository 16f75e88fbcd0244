"""A Trainer in a ring reports the floating-point operations that its own loop reports."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from support.ring_in_process import train_in_ring


@pytest.mark.slow  # Importing transformers takes several seconds.
def test_micro_batches_of_different_lengths_count_their_own_operations(tmp_path: Path) -> None:
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

    def build() -> Trainer:
        config = GPT2Config(vocab_size=16, n_embd=8, n_layer=1, n_head=2)
        arguments = TrainingArguments(
            str(tmp_path),
            per_device_train_batch_size=1,
            gradient_accumulation_steps=4,
            num_train_epochs=1,
            save_strategy="no",
            use_cpu=True,
        )
        tokens = [torch.arange(length) for length in range(2, 14)]
        samples = [{"input_ids": each, "labels": each} for each in tokens]
        return Trainer(GPT2LMHeadModel(config), arguments, train_dataset=samples)

    plain, in_ring = build(), build()
    plain.train()
    train_in_ring(in_ring)
    assert in_ring.state.total_flos == plain.state.total_flos > 0
