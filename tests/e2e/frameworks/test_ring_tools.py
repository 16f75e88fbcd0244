"""In ring mode, published tools survive a kill of the main process with the results of `python`."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import require, run_source, script_source, without_reknit
from support.ring_trainer import Training
from support.training_tools.inputs import STEPS, llamafactory_settings, trl_settings, write_inputs
from support.training_tools.tool_job import CONFIG, ToolJob, in_ring

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
LLAMAFACTORY = ROOT / "build" / "llamafactory"
KILL_STEP = 14  # This is after the first of the Trainer's checkpoints.


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_inputs(tmp_path_factory.mktemp("inputs"), dropout=0.0)


@pytest.fixture
def reference_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("reference")


def run_reference(
    directory: Path,
    settings: Mapping[str, Any],
    command: Sequence[str],
    environment: Path = Path(sys.prefix),
) -> ToolJob:
    with Sandbox(directory) as sandbox:
        job = ToolJob(sandbox, settings, environment)
        job.run(command)
    return job


def file_names(job: ToolJob) -> set[Path]:
    """Return the output's files, except TensorBoard's, whose names contain a time."""
    names = {path.relative_to(job.output) for path in job.output.rglob("*")}
    return {name for name in names if name.parts[0] != "runs"}


def history(job: ToolJob) -> Any:
    state = json.loads((job.output / f"checkpoint-{STEPS}/trainer_state.json").read_text())
    return state["log_history"]


def metric_names(job: ToolJob) -> set[str]:
    return {name for entry in history(job) for name in entry}


def logged(job: ToolJob, key: str) -> dict[int, float]:
    return {entry["step"]: entry[key] for entry in history(job) if key in entry}


def tensorboard_steps(job: ToolJob) -> list[int]:
    """Return the step of each training loss in the event files."""
    from tensorboard.backend.event_processing.event_file_loader import EventFileLoader

    return sorted(
        event.step
        for file in job.output.rglob("events.out.tfevents.*")
        for event in EventFileLoader(str(file)).Load()
        if any(value.tag == "train/loss" for value in event.summary.value)
    )


@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("sft", {}),
        ("sft", {"gradient_checkpointing": True, "packing": True, "max_length": 128}),
        ("dpo", {}),
        ("kto", {}),
        ("reward", {"lora_task_type": "SEQ_CLS"}),
    ],
    ids=["sft", "packed sft with gradient checkpointing", "dpo", "kto", "reward"],
)
def test_trl_has_the_same_files_weights_and_logs_when_the_main_process_is_killed(
    sandbox: Sandbox, inputs: Path, reference_directory: Path, method: str, options: dict[str, Any]
) -> None:
    require("trl")
    require("tensorboard")
    dataset = "chat" if method == "sft" else "preferences"
    settings = trl_settings(inputs) | {
        "dataset_name": str(inputs / dataset),
        "use_peft": True,
        "lora_dropout": 0.0,
        "report_to": "tensorboard",
    }
    settings |= options
    module = "-m", f"trl.scripts.{method}", "--config", CONFIG
    reference = run_reference(reference_directory, settings, ["python", *module])

    job = ToolJob(sandbox, settings)
    job.run_with_killed_main(KILL_STEP, in_ring(*module))
    assert file_names(job) == file_names(reference)
    assert len(logged(job, "num_tokens")) == STEPS
    assert logged(job, "num_tokens") == logged(reference, "num_tokens")
    assert tensorboard_steps(job) == list(range(1, STEPS + 1))
    assert len(metric_names(reference)) > 6
    for name in metric_names(reference):
        assert logged(job, name) == pytest.approx(logged(reference, name), rel=1e-5), name
    assert job.weights() == reference.weights()


def test_llamafactory_has_the_same_files_weights_and_log_when_the_main_process_is_killed(
    sandbox: Sandbox, inputs: Path, reference_directory: Path
) -> None:
    if not (LLAMAFACTORY / ".ready").exists():
        pytest.skip("LLaMA-Factory is not installed; run `make test-frameworks`")
    settings = llamafactory_settings(inputs) | {"lora_dropout": 0.0}
    del settings["ddp_backend"]
    command = ["llamafactory-cli", "train", CONFIG]
    reference = run_reference(reference_directory, settings, command, LLAMAFACTORY)

    job = ToolJob(sandbox, settings, LLAMAFACTORY)
    job.run_with_killed_main(KILL_STEP, in_ring("-m", "llamafactory.launcher", CONFIG))
    assert file_names(job) == file_names(reference)
    assert job.weights() == reference.weights()
    assert logged(job, "loss") == pytest.approx(logged(reference, "loss"), rel=1e-5)


def test_finetune_example_has_the_same_files_and_weights_when_the_main_process_is_killed(
    sandbox: Sandbox, inputs: Path, reference_directory: Path
) -> None:
    """The example has no gradient accumulation, so the reference is an undisturbed ring."""
    script = str(ROOT / "examples/finetune.py")
    arguments = f"--model={inputs / 'model'}", f"--text={ROOT / 'LICENSE'}", f"--steps={STEPS}"
    command = in_ring(script, "--output=out", *arguments)
    reference = run_reference(reference_directory, {}, command)

    job = ToolJob(sandbox, {})
    job.run_with_killed_main(KILL_STEP, command)
    assert file_names(job) == file_names(reference)
    assert job.weights() == reference.weights()


def assert_refused(
    sandbox: Sandbox, source: str, feature: str, *args: str, **variables: str
) -> None:
    launcher = reknit_run(2, "--ring", "--attach", "--slots=2")
    output = run_source(sandbox, launcher, source, "out", *args, code=1, **variables).shown
    assert f"ring mode does not support {feature}" in output, output
    command = ["reknit run --attach --nproc-per-node 2", str(sandbox.directory / "out.py"), *args]
    assert " ".join(command) in output, output
    assert "to the ring" not in output, output
    sandbox.assert_no_processes()


def test_grpo_is_refused_with_the_command_for_restart_mode(sandbox: Sandbox) -> None:
    require("trl")
    # A single process cannot have a DDP backend.
    source = without_reknit(script_source("trl_trainers")).replace('ddp_backend="gloo",', "")
    assert_refused(sandbox, source, "the GRPOTrainer, which generates its samples", "GRPO")


def test_deepspeed_is_refused_with_the_command_for_restart_mode(sandbox: Sandbox) -> None:
    require("deepspeed")
    config = {"train_micro_batch_size_per_gpu": "auto", "zero_optimization": {"stage": 1}}
    arguments = json.dumps({"deepspeed": config})
    assert_refused(sandbox, script_source("ring_trainer"), "DeepSpeed", ARGUMENTS=arguments)


PRECOMPUTING = """
import json, os, pathlib
import datasets, tokenizers, transformers, trl

words = ["<pad>", "<eos>", *"abcdef"]
vocabulary = tokenizers.models.WordLevel({word: n for n, word in enumerate(words)}, "<pad>")
backend = tokenizers.Tokenizer(vocabulary)
backend.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
tokenizer = transformers.PreTrainedTokenizerFast(
    tokenizer_object=backend, pad_token="<pad>", eos_token="<eos>"
)
transformers.set_seed(0)
config = transformers.GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=1, eos_token_id=1)
models = [transformers.GPT2LMHeadModel(config) for _ in range(2)]
rows = {"prompt": ["a b"] * 16, "chosen": [" c d", " e"] * 8, "rejected": [" f"] * 16}
arguments = trl.DPOConfig(
    os.environ["OUT"], precompute_ref_log_probs=True, max_steps=3, per_device_train_batch_size=2,
    gradient_accumulation_steps=4, learning_rate=0.01, bf16=False, use_cpu=True, report_to="none",
)
data = datasets.Dataset.from_dict(rows)
trl.DPOTrainer(*models, args=arguments, train_dataset=data, processing_class=tokenizer).train()
result = json.dumps(models[0].transformer.wte.weight.tolist())
pathlib.Path(os.environ["OUT"], "result.json").write_text(result)
"""


def test_each_worker_precomputes_the_reference_of_dpo(sandbox: Sandbox) -> None:
    require("trl")
    expected = Training(sandbox, "python", source=PRECOMPUTING).run_with_python()
    training = Training(sandbox, "ring", source=PRECOMPUTING)
    assert "FileNotFoundError" not in training.run(2)
    assert training.result == expected.result
