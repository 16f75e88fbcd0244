"""A Trainer in ring mode, compared with the same script under plain `python`."""

from __future__ import annotations

import os
import shutil
import signal
from typing import Any

import pytest

from harness.job import Job, reknit_run, torchrun
from harness.sandbox import Sandbox
from support.framework_jobs import run_source, script_source
from support.ring_trainer import SOURCE, Training

# These draw from the global generators, so only other rings give the same result.
RANDOM = "dropout,random collator"
RANDOM_ARGUMENTS = {"train_sampling_strategy": "group_by_length", "dataloader_num_workers": 1}
PLAIN_LOOP = """
import torch
optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
while True:
    optimizer.step()
"""
RESTART_COMMAND = "reknit run --attach --nproc-per-node 2 "


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Training:
    with Sandbox(tmp_path_factory.mktemp("python")) as sandbox:
        return Training(sandbox, "python").run_with_python()


@pytest.fixture(scope="module")
def random_reference(tmp_path_factory: pytest.TempPathFactory) -> Training:
    with Sandbox(tmp_path_factory.mktemp("alone")) as sandbox:
        training = Training(sandbox, "alone", RANDOM, RANDOM_ARGUMENTS)
        training.run(1)
        return training


# ----------------------------------------------------------------------------- The same computation


@pytest.mark.parametrize(
    ("features", "arguments"),
    [
        ("classifier", {"eval_strategy": "epoch", "save_strategy": "epoch"}),
        ("without count", {"train_sampling_strategy": "sequential", "eval_on_start": True}),
        ("ignores count", {"gradient_accumulation_steps": 3, "eval_steps": 5, "save_steps": 5}),
        ("auxiliary loss,own generator", {"num_train_epochs": 2.5}),
        ("decay", {"dataloader_drop_last": True, "per_device_eval_batch_size": 1}),
        ("main stops,saves twice", {}),
        ("saves twice", {"num_train_epochs": 2}),
    ],
)
def test_ring_has_the_samples_and_weights_of_plain_python(
    sandbox: Sandbox, features: str, arguments: dict[str, Any]
) -> None:
    expected = Training(sandbox, "python", features, arguments).run_with_python()
    training = Training(sandbox, "ring", features, arguments, FAULTS="main:forward:5")
    training.run(2)
    training.assert_equals(expected)
    assert training.batches == expected.batches
    training.assert_no_step_was_repeated()


def test_drop_last_leaves_one_more_step_than_under_torchrun(sandbox: Sandbox) -> None:
    """Of 13 full micro-batches, two ranks drop the last, which is a step of its own in a ring."""
    arguments = {"dataloader_drop_last": True, "num_train_epochs": 1, "eval_strategy": "no"}
    arguments |= {"load_best_model_at_end": False, "gradient_accumulation_steps": 2}
    ranks = Training(sandbox, "torchrun", "", arguments | {"ddp_backend": "gloo"})
    ranks.wait(sandbox.spawn([*torchrun(2), ranks.script], variables=ranks.variables))
    ring = Training(sandbox, "ring", "", arguments)
    ring.run(2, "--slots=4")
    assert (ranks.result["steps"], ring.result["steps"]) == (3, 4)


def test_slots_act_as_the_accumulation(sandbox: Sandbox, reference: Training) -> None:
    source = SOURCE.replace("# ATTACH", "from reknit.transformers import attach; attach(trainer)")
    training = Training(sandbox, "ring", "", {"gradient_accumulation_steps": 1}, source)
    shown = training.run(2, "--slots=4", attach=False)
    training.assert_equals(reference)
    assert "would use 4 samples, like --slots 2" in shown


@pytest.mark.parametrize(
    ("workers", "faults"),
    [
        (3, "other:forward:2,main:on_prediction_step:8"),
        (2, "all:on_step_end:6,main:on_log:10"),
        (4, "main:on_step_begin:1,main:save:12,all:after:12"),
    ],
)
def test_random_numbers_depend_on_neither_the_workers_nor_their_failures(
    sandbox: Sandbox, random_reference: Training, workers: int, faults: str
) -> None:
    training = Training(sandbox, "ring", RANDOM, RANDOM_ARGUMENTS, FAULTS=faults)
    training.run(workers)
    assert len(training.events("fault")) == faults.count(",") + 1
    assert training.result == random_reference.result
    assert training.logged_steps == random_reference.logged_steps
    if "all" not in faults:
        training.assert_no_step_was_repeated()


def test_ring_grows_and_shrinks(sandbox: Sandbox, random_reference: Training) -> None:
    faults = "main:forward:1:wait,main:forward:6:wait"
    features = f"{RANDOM},stops at sigterm"  # The drained main process must not end the run.
    training = Training(sandbox, "ring", features, RANDOM_ARGUMENTS, FAULTS=faults)
    job = Job(sandbox, "trainer")
    command = training.start(2, "--job=trainer")
    training.wait_for_fault(command)
    job.call("scale", "4")
    job.wait_for(lambda: len(job.worlds()[-1]["members"]) == 4, "four members")
    training.open_gate(0)
    pid = training.wait_for_fault(command, 2)["pid"]
    (main,) = (member for member in job.worlds()[0]["members"] if member["pid"] == pid)
    job.call("drain", main["worker"])
    job.wait_for_event("worker.leaving")
    training.open_gate(1)
    training.wait(command)

    assert training.result == random_reference.result
    assert len({row["pid"] for row in training.events("batch")}) == 4
    assert training.events("saved")[0]["pid"] != training.events("fault")[0]["pid"]
    training.assert_no_step_was_repeated()


@pytest.mark.parametrize("features", [RANDOM, f"{RANDOM},stops at sigterm"])
def test_same_command_resumes_after_sigterm(
    sandbox: Sandbox, random_reference: Training, features: str
) -> None:
    training = Training(sandbox, "ring", features, RANDOM_ARGUMENTS, FAULTS="main:forward:2:wait")
    job = Job(sandbox, "trainer")
    command = training.start(2, "--job=trainer")
    training.wait_for_fault(command)
    command.signal(signal.SIGTERM)
    job.wait_for(lambda: len(job.events("worker.leaving")) >= 2, "the requests to leave")
    training.open_gate()
    training.wait(command, 128 + signal.SIGTERM)
    assert not training.events("saved")

    training.run(2, "--job=trainer")
    assert training.result == random_reference.result
    training.assert_no_step_was_repeated()


def test_resume_undoes_the_callbacks_that_it_repeats(sandbox: Sandbox) -> None:
    expected = Training(sandbox, "python", "decay").run_with_python()
    training = Training(sandbox, "ring", "decay", FAULTS="all:on_step_end:11")
    shown = training.run(2, "--checkpoint-every-steps=1")
    training.assert_equals(expected)
    assert "resum" in shown


def test_finished_run_can_be_extended(sandbox: Sandbox) -> None:
    arguments = {"lr_scheduler_type": "constant", "load_best_model_at_end": False}
    expected = Training(sandbox, "python", "", arguments).run_with_python()
    Training(sandbox, "ring", "", arguments | {"max_steps": 6}).run(2, "--job=trainer")
    training = Training(sandbox, "ring", "", arguments)
    shown = training.run(2, "--job=trainer", "--resume=latest")
    assert shown.count("warning") == shown.count("will not outlive")  # In a temporary directory.
    assert training.result["hash"] == expected.result["hash"]
    training.assert_no_step_was_repeated()


def test_micro_batch_without_labels_does_not_distort_the_logged_loss(sandbox: Sandbox) -> None:
    expected = Training(sandbox, "python", "ignores count,no labels").run_with_python()
    training = Training(sandbox, "ring", "ignores count,no labels")
    assert "critical" not in training.run(2)
    assert training.result["hash"] == expected.result["hash"]
    # A step adds two or four losses of about log(32), and each log averages two steps.
    assert all(9 < loss < 15 for loss in training.result["losses"]), training.result["losses"]


def test_stream_has_the_order_and_the_epochs_of_python(sandbox: Sandbox) -> None:
    arguments = {"max_steps": 12, "eval_strategy": "epoch", "save_strategy": "epoch"}
    expected = Training(sandbox, "python", "stream", arguments).run_with_python()
    training = Training(sandbox, "ring", "stream", arguments, FAULTS="main:forward:5")
    training.run(3)
    training.assert_equals(expected)
    assert training.batches == expected.batches


# --------------------------------------------------------------------------------- The main process


def test_workers_follow_the_metrics_of_the_main_process(sandbox: Sandbox) -> None:
    arguments = {
        "num_train_epochs": 8,
        "metric_for_best_model": "score",
        "lr_scheduler_type": "reduce_lr_on_plateau",
        "lr_scheduler_kwargs": {"mode": "max", "patience": 0},
    }
    expected = Training(sandbox, "python", "noisy metric", arguments).run_with_python()
    assert (expected.result["steps"], expected.result["best"]) == (16, "checkpoint-8")
    training = Training(sandbox, "ring", "noisy metric", arguments, FAULTS="main:on_step_end:13")
    assert "diverged" not in training.run(3)
    training.assert_equals(expected)


def test_all_trainers_use_the_first_output_directory(sandbox: Sandbox, reference: Training) -> None:
    training = Training(sandbox, "ring", "own directory", FAULTS="main:on_step_end:6")
    training.run(2)
    training.assert_equals(reference)
    assert len({path.parent for path in training.directory.glob("*/checkpoint-*")}) == 1


def test_main_process_without_the_best_model_saves_nothing(sandbox: Sandbox) -> None:
    training = Training(sandbox, "ring", "noisy metric", {"metric_for_best_model": "score"})
    training.variables["FAULTS"] = "main:on_step_end:11:wait"
    command = training.start(2)
    training.wait_for_fault(command)
    shutil.rmtree(training.directory / "checkpoint-8")
    training.open_gate()
    assert "the best model is missing" in training.wait(command, 1)
    assert not (training.directory / "model.safetensors").exists()


@pytest.mark.parametrize(
    ("workers", "faults"),
    [(3, "other:forward:2,main:on_step_end:6"), (2, "main:forward:0,all:on_step_end:7")],
)
def test_changed_attributes_and_the_logs_of_slots_equal_those_of_plain_python(
    sandbox: Sandbox, workers: int, faults: str
) -> None:
    features = "undeclared attribute,average,slot metrics,counting buffer"
    expected = Training(sandbox, "python", features).run_with_python()
    training = Training(sandbox, "ring", features, FAULTS=faults)
    training.run(workers, "--merge=trainer.most_labels=max", "--merge=model.count=count")
    assert len(training.events("fault")) == 2
    training.assert_equals(expected)
    if "all" not in faults:
        training.assert_no_step_was_repeated()


def test_ring_returns_to_the_state_with_a_large_value_of_the_main_process(sandbox: Sandbox) -> None:
    features = "large average"
    expected = Training(sandbox, "python", features).run_with_python()
    training = Training(sandbox, "ring", features, FAULTS="main:forward:6")
    assert "only the former main process had the latest MainAverage-0.average" in training.run(2)
    training.assert_equals(expected)


def test_resume_without_a_callback_that_the_training_has_added_is_refused(sandbox: Sandbox) -> None:
    adding = """
class Adding(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 2:
            trainer.add_callback(Hooks())
trainer.add_callback(Adding())
"""
    source = SOURCE.replace("# ATTACH", adding)
    training = Training(sandbox, "ring", source=source, FAULTS="all:on_step_end:9")
    shown = training.run(1, "--checkpoint-every-steps=4", code=1)
    assert "the training has added the callback Hooks-0" in shown
    assert not training.events("saved")


def test_callback_does_not_keep_two_copies_of_its_hook(sandbox: Sandbox) -> None:
    expected = Training(sandbox, "python", "hooks").run_with_python()
    training = Training(sandbox, "ring", "hooks", FAULTS="main:forward:5")
    assert "registered its hooks twice" in training.run(2)
    training.assert_equals(expected)


def test_successor_continues_after_a_temporary_hook(sandbox: Sandbox, reference: Training) -> None:
    probing = """
class Probing(TrainerCallback):
    def on_train_begin(self, *_, **__):
        model.register_forward_hook(print).remove()
trainer.add_callback(Probing())
"""
    source = SOURCE.replace("# ATTACH", probing)
    training = Training(sandbox, "ring", source=source, FAULTS="main:forward:5")
    assert "restarts" not in training.run(2)
    training.assert_equals(reference)


LATE_HOOK = """
class Late(TrainerCallback):
    is_hooked = False
    def on_step_begin(self, args, state, control, **_):
        if state.global_step %s 2 and not self.is_hooked:
            self.is_hooked = True
            model.transformer.ln_f.register_forward_hook(lambda _, __, output: output * 0.5)
trainer.add_callback(Late())
"""


def test_resume_without_a_hook_that_the_training_has_added_is_refused(sandbox: Sandbox) -> None:
    source = SOURCE.replace("# ATTACH", LATE_HOOK % "==")
    training = Training(sandbox, "ring", source=source, FAULTS="all:on_step_end:9")
    shown = training.run(1, "--checkpoint-every-steps=4", code=1)
    assert "added or removed the hook <lambda> of model.transformer.ln_f" in shown
    assert not training.events("saved")


def test_resume_continues_when_a_callback_adds_its_hook_again(sandbox: Sandbox) -> None:
    source = SOURCE.replace("# ATTACH", LATE_HOOK % ">=")
    expected = Training(sandbox, "python", source=source).run_with_python()
    training = Training(sandbox, "ring", source=source, FAULTS="all:on_step_end:9")
    training.run(1, "--checkpoint-every-steps=4")
    training.assert_equals(expected)


@pytest.mark.parametrize("place", ["save:4", "on_prediction_step:4", "after:12"])
def test_explicit_limit_ends_a_hang_of_the_main_process(
    sandbox: Sandbox, reference: Training, place: str
) -> None:
    training = Training(sandbox, "ring", FAULTS=f"main:{place}:wait")
    assert "stuck at step" in training.run(2, "--stuck-after=5")
    training.assert_equals(reference)


@pytest.mark.parametrize("place", ["save:4", "after:12"])
def test_main_process_continues_its_save_when_a_peer_dies(
    sandbox: Sandbox, reference: Training, place: str
) -> None:
    training = Training(sandbox, "ring", FAULTS=f"main:{place}:wait")
    command = training.start(3, "--job=trainer")
    main = training.wait_for_fault(command)["pid"]
    os.kill(min({row["pid"] for row in training.events("on_step_end")} - {main}), signal.SIGKILL)
    job = Job(sandbox, "trainer")
    job.wait_for(lambda: len(job.events("worker.registered")) == 4, "the replacement")
    training.open_gate()
    training.wait(command)
    training.assert_equals(reference)
    assert [row["pid"] for row in training.events("saved")] == [main]


# ------------------------------------------------------------------------ The Trainer's checkpoints


def test_replacement_ignores_the_checkpoint_that_the_script_selects(
    sandbox: Sandbox, reference: Training
) -> None:
    """The Trainer could not load the latest checkpoint, whose save was interrupted."""
    training = Training(sandbox, "ring", "own resume", FAULTS="all:save:8")
    training.directory.mkdir()
    training.run(2, "--checkpoint-every-steps=1")
    training.assert_equals(reference)


def test_ring_and_plain_python_continue_from_the_checkpoints_of_each_other(
    sandbox: Sandbox, reference: Training
) -> None:
    arguments = {"save_total_limit": None}
    from_python = str(reference.directory / "checkpoint-8")
    ring = Training(sandbox, "ring", CHECKPOINT=from_python, FAULTS="all:forward:8,main:forward:10")
    ring.run(2)
    assert ring.result["hash"] == reference.result["hash"]
    assert min(row["step"] for row in ring.events("batch")) == 8

    Training(sandbox, "first", "", arguments).run(2)
    plain = Training(sandbox, "python", "", arguments, CHECKPOINT="first/checkpoint-4")
    assert plain.run_with_python().result["hash"] == reference.result["hash"]


# ------------------------------------------------------------------------------- What does not fit


@pytest.mark.parametrize(
    ("features", "arguments", "message"),
    [
        ("process group", {}, "a script that initializes a process group"),
        ("outside parameter", {}, "an optimizer that updates parameters outside"),
        ("", {"optim": "galore_adamw_layerwise"}, "which steps in the backward pass"),
        ("carries state", {}, "changes trainer.previous_loss"),
        ("", {"fsdp": "full_shard"}, "fsdp"),
    ],
)
def test_unsupported_trainer_is_refused_before_its_first_step(
    sandbox: Sandbox, features: str, arguments: dict[str, Any], message: str
) -> None:
    training = Training(sandbox, "ring", features, arguments)
    shown = training.run(2, code=1)
    assert message in shown.lower()
    assert f"{RESTART_COMMAND}{training.script}" in shown
    assert not training.events("on_step_end")


@pytest.mark.parametrize(
    ("feature", "message"),
    [
        ("second training", "a second training"),
        ("search", "a hyperparameter search"),
        ("ends epoch", "ends an epoch early"),
    ],
)
def test_unsupported_script_is_refused_as_soon_as_that_is_known(
    sandbox: Sandbox, feature: str, message: str
) -> None:
    training = Training(sandbox, "ring", feature)
    shown = training.run(2, code=1)
    assert message in shown
    assert RESTART_COMMAND in shown
    assert not training.events("saved")


def test_several_workers_cannot_share_a_single_slot(sandbox: Sandbox) -> None:
    shown = Training(sandbox, "ring", "", {"gradient_accumulation_steps": 1}).run(2, code=1)
    assert "add --slots 2 for the global batch of torchrun" in shown


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("pass", "no Trainer of transformers has trained"),
        (PLAIN_LOOP, "the script trains without a Trainer"),
        (script_source("unedited_trainers"), "except for the Trainer of transformers"),
    ],
    ids=["no training", "plain loop", "lightning"],
)
def test_script_without_a_trainer_of_transformers_is_refused(
    sandbox: Sandbox, source: str, message: str
) -> None:
    launcher = reknit_run(2, "--ring", "--attach")
    shown = run_source(sandbox, launcher, source, "out", "lightning", code=1).shown
    assert message in shown
    without_trainer = RESTART_COMMAND.replace("--attach", "--max-restarts 3")
    assert (RESTART_COMMAND if "except for" in message else without_trainer) in shown
