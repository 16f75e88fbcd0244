"""The workers of a ring divide a Trainer's evaluations, and get the metrics of plain `python`."""

from __future__ import annotations

import collections
import sys
from typing import Any

import pytest

from harness.sandbox import Sandbox
from support.framework_jobs import script_source
from support.ring_trainer import Training

SOURCE = script_source("ring_evaluations")
LOADERS = {"dataloader_num_workers": 2, "dataloader_persistent_workers": True}


def compare_with_python(
    sandbox: Sandbox, workers: int, features: str, arguments: dict[str, Any], **variables: str
) -> Training:
    expected = Training(sandbox, "python", features, arguments, SOURCE).run_with_python()
    training = Training(sandbox, "ring", features, arguments, SOURCE, **variables)
    training.run(workers)
    assert training.result == expected.result
    return training


def repetitions(training: Training, step: int) -> list[int]:
    """Return how often each batch of an evaluation was computed, in descending order."""
    firsts = (row["first"] for row in training.events("batch") if row["step"] == step)
    return sorted(collections.Counter(firsts).values(), reverse=True)


@pytest.mark.parametrize(
    ("features", "arguments"),
    [("stream,appends", {}), ("", {"batch_eval_metrics": True, **LOADERS})],
)
def test_each_batch_is_computed_once(
    sandbox: Sandbox, features: str, arguments: dict[str, Any]
) -> None:
    training = compare_with_python(sandbox, 3, features, arguments)
    assert set(repetitions(training, 12)) == {1}
    assert len({row["pid"] for row in training.events("batch") if row["step"] == 12}) == 3


def test_death_repeats_only_the_batch_in_progress(sandbox: Sandbox) -> None:
    training = compare_with_python(sandbox, 3, "", {}, KILLS="1")
    assert len(training.events("fault")) == 2
    assert repetitions(training, 8)[:2] == [2, 1]


@pytest.mark.parametrize(
    "features", ["first examples", "late sum", "main appends", "main evaluates", "appends,error"]
)
def test_evaluation_that_cannot_be_divided_has_the_same_result(
    sandbox: Sandbox, features: str
) -> None:
    compare_with_python(sandbox, 3, features, {})


@pytest.mark.parametrize("features", ["global list", "late global", "closure"])
def test_variables_of_the_script_cover_all_batches(sandbox: Sandbox, features: str) -> None:
    compare_with_python(sandbox, 2, features, {})


def test_metric_from_an_object_of_a_library_is_computed_again(sandbox: Sandbox) -> None:
    compare_with_python(sandbox, 2, "library", {})


def test_unseeded_augmentation_evicts_no_worker(sandbox: Sandbox) -> None:
    training = Training(sandbox, "ring", "unseeded", {}, SOURCE)
    assert "micro-batches are not reproducible" in training.run(2)
    assert len({row["pid"] for row in training.events("batch") if row["step"] == 12}) == 2


def test_generation_is_divided(sandbox: Sandbox) -> None:
    counting = (
        "class Seq2SeqTrainer(Seq2SeqTrainer):\n"
        "    def prediction_step(self, *args, **kwargs):\n"
        "        print(f'batch of step {self.state.global_step}.', flush=True)\n"
        "        return super().prediction_step(*args, **kwargs)\n"
        "OUT = "
    )
    source = script_source("seq2seq_trainer").replace("OUT = ", counting)
    source = source.replace("eval_strategy", "gradient_accumulation_steps=2, eval_strategy")
    source = source.replace("from weight_summary import result", script_source("weight_summary"))
    expected = Training(sandbox, "python", source=source)
    command = sandbox.spawn([sys.executable, expected.script], variables=expected.variables)
    result = next(line for line in expected.wait(command).splitlines() if "best=" in line)
    shown = Training(sandbox, "ring", source=source).run(2, "--slots=2")
    assert result in shown
    assert shown.count("batch of step 12.") == 3
