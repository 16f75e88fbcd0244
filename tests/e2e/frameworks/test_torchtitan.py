"""The recipe for torchtitan gives the result of torchtitan's own trainer under torchrun."""

from __future__ import annotations

import json
import random
from pathlib import Path

from harness.job import torchrun
from harness.sandbox import Sandbox
from support.documentation import recipe
from support.framework_jobs import (
    RANKS,
    preloading,
    require,
    results,
    run_source,
    run_with_failures,
    script_source,
)

CONFIGURATION = """
[model]
name = "llama3"
flavor = "tiny"
hf_assets_path = "tokenizer"

[training]
dataset = "c4_test"
dataset_path = "documents"
steps = 20
seq_len = 16
local_batch_size = 2
global_batch_size = 12

[lr_scheduler]
warmup_steps = 5
decay_ratio = 0.5

[debug]
seed = 0
"""


def write_inputs(directory: Path) -> None:
    """Write a tokenizer, and so few documents that the job reads them more than once."""
    from tokenizers import Tokenizer, models, pre_tokenizers

    words, generator = [f"word{number}" for number in range(60)], random.Random(0)
    tokenizer = Tokenizer(
        models.WordLevel({word: number for number, word in enumerate(words)}, words[0])
    )
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    (directory / "tokenizer").mkdir()
    tokenizer.save(str(directory / "tokenizer" / "tokenizer.json"))
    texts = [" ".join(generator.choices(words, k=generator.randint(5, 50))) for _ in range(90)]
    (directory / "documents").mkdir()
    (directory / "documents" / "train.jsonl").write_text(
        "\n".join(json.dumps({"text": text}) for text in texts)
    )
    (directory / "job.toml").write_text(CONFIGURATION)


def test_recipe_resumes_bitwise_identically_and_rejects_a_resize(sandbox: Sandbox) -> None:
    require("torchtitan")
    write_inputs(sandbox.directory)
    source, args = script_source("torchtitan_llama"), ("--job.config-file", "job.toml")
    run_source(sandbox, torchrun(RANKS), source, "expected", *args)
    # The recipe must extend the script's trainer, which runs on CPUs.
    lines = recipe("docs/how-to/frameworks.md", "torchtitan")
    lines = lines.replace("from torchtitan.train import Trainer, main\n", "")
    lines = lines.replace("trainer=self,", "trainer=self, snapshot_every=3,")

    actual = run_with_failures(
        sandbox,
        source.replace("main(Trainer)\n", lines),
        *args,
        kills="3,8,13,17",
        rejection="failed to restore loader",
        **preloading("torchtitan_on_cpu"),
    )

    assert actual == results(sandbox.directory / "expected")
