"""`reknit.transformers.attach` outside a job, its probes, and its checks of the Trainer's
settings.
"""

from __future__ import annotations

import pkgutil
import tomllib
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

import reknit
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import WORKER, Endpoint, WorkerContext, to_env
from reknit.worker.state.items import _compat as items_compat
from support.documentation import ROOT

pytestmark = pytest.mark.slow  # Importing transformers takes several seconds.


def create_trainer(directory: Path, **options: Any) -> Any:
    import transformers

    model = transformers.GPT2LMHeadModel(
        transformers.GPT2Config(vocab_size=8, n_embd=4, n_layer=1, n_head=1)
    )
    data = [{"input_ids": torch.arange(4), "labels": torch.arange(4)}] * 4
    args = transformers.TrainingArguments(
        str(directory), use_cpu=True, report_to="none", max_steps=1, **options
    )
    return transformers.Trainer(model, args, train_dataset=data)


def test_attach_changes_nothing_outside_a_job(tmp_path: Path) -> None:
    from reknit.transformers import attach

    trainer = create_trainer(tmp_path)
    attributes, callbacks = dict(vars(trainer)), list(trainer.callback_handler.callbacks)
    assert attach(trainer, reknit.State(best=0.0)) is None
    assert (vars(trainer), trainer.callback_handler.callbacks) == (attributes, callbacks)


def test_attach_rejects_other_objects(tmp_path: Path) -> None:
    from reknit.transformers import attach

    with pytest.raises(UsageError, match=r"expects a transformers\.Trainer, not a Linear"):
        attach(torch.nn.Linear(1, 1))
    with pytest.raises(UsageError, match=r"must be a reknit\.State, not a dict"):
        attach(create_trainer(tmp_path), {})


def test_probes_accept_the_installed_versions_and_reject_changed_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from reknit.worker.integrations.transformers import _compat

    trainer = create_trainer(tmp_path)
    with pytest.raises(UsageError, match="has no _tr_loss"):
        _compat.probe_attributes(trainer)
    trainer.train()
    _compat.probe(trainer)
    _compat.probe_attributes(trainer)
    assert len(items_compat.prepared_loaders(trainer.accelerator)) == 1
    assert items_compat.prepared_schedulers(trainer.accelerator) == []
    monkeypatch.setattr(type(trainer), "_run_epoch", lambda self, epoch: None)
    with pytest.raises(UsageError, match="_run_epoch is missing or has other parameters"):
        _compat.probe(trainer)
    with pytest.raises(UsageError, match="has no list _dataloaders"):
        items_compat.prepared_loaders(object())


@pytest.mark.parametrize(("name", "older"), [("transformers", "5.4.9"), ("accelerate", "1.10.1")])
def test_release_below_the_declared_bound_is_an_error(
    monkeypatch: pytest.MonkeyPatch, name: str, older: str
) -> None:
    from reknit.worker.integrations.transformers import _compat

    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    bounds = dict(line.split(">=") for line in project["optional-dependencies"]["transformers"])
    package = getattr(_compat, name)
    monkeypatch.setattr(package, "__version__", f"{bounds[name]}.0")
    _compat.probe(object())
    monkeypatch.setattr(package, "__version__", older)
    with pytest.raises(UsageError, match=f"needs {name} {bounds[name]} or later.*but {older}"):
        _compat.probe(object())


@pytest.mark.parametrize("option", ["auto_find_batch_size", "ignore_data_skip"])
def test_settings_that_prevent_a_resume_are_errors(tmp_path: Path, option: str) -> None:
    from reknit.worker.integrations.transformers import supported

    with pytest.raises(UsageError, match=option):
        supported.reject_unsupported(create_trainer(tmp_path, **{option: True}))


def test_arguments_that_change_the_meaning_of_saved_steps_are_errors(tmp_path: Path) -> None:
    from reknit.worker.integrations.transformers.items import Progress

    def progress(batch: int, accumulation: int, steps: int, epochs: int = 1) -> Progress:
        trainer = create_trainer(
            tmp_path,
            per_device_train_batch_size=batch,
            gradient_accumulation_steps=accumulation,
            num_train_epochs=epochs,
        )
        trainer.state.max_steps = steps
        return Progress(trainer, None, pytest.fail)

    saved = progress(6, 2, steps=100).state_dict()
    progress(6, 2, steps=200).load_state_dict(saved)
    progress(4, 3, steps=200, epochs=2).load_state_dict(saved)
    with pytest.raises(UsageError, match="from 12 to 8"):
        progress(4, 2, steps=100).load_state_dict(saved)
    with pytest.raises(UsageError, match="150 steps instead of 100"):
        progress(4, 3, steps=150).load_state_dict(saved)


@pytest.mark.parametrize("sampling", ["random", "sequential", "group_by_length"])
def test_size_is_fixed_when_the_sampler_depends_on_the_accumulation(
    tmp_path: Path, sampling: str
) -> None:
    from reknit.worker.integrations.transformers.restart.resizing import size_constraints

    trainer = create_trainer(tmp_path, train_sampling_strategy=sampling)
    loader = trainer.get_train_dataloader()
    reason = size_constraints(trainer, loader, 8, 8, resizable=False).fixed_size_reason
    assert (reason is not None) == (sampling == "group_by_length")


def test_eval_on_start_is_restored_if_a_resume_fails_before_its_first_epoch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import transformers

    from reknit.worker.integrations.transformers import api
    from reknit.worker.integrations.transformers.restart import training

    class Failing(transformers.TrainerCallback):
        def on_train_begin(self, args: Any, *_: Any, **__: Any) -> None:
            assert not args.eval_on_start
            raise OSError("the callback has failed")

    # Only a job can provide a saved state.
    handle = mock.Mock()
    handle.declared_items = {}
    handle.batch_planner.apply.return_value = 1
    handle.start.return_value.restore_counters.return_value = True
    context = WorkerContext(
        endpoint=Endpoint(url=""),
        job="j",
        run="r",
        node="n",
        worker="w",
        incarnation=1,
        mode="restart",
    )
    monkeypatch.setenv(WORKER, to_env(context))
    handle.start.return_value.context = context
    monkeypatch.setattr(training, "RankOutput", mock.Mock())
    monkeypatch.setattr(api, "TrainerHandle", lambda *_, **__: handle)
    trainer = create_trainer(tmp_path, eval_on_start=True)
    api.attach(trainer)
    trainer.add_callback(Failing)
    with pytest.raises(OSError, match="the callback has failed"):
        trainer.train()
    assert trainer.args.eval_on_start


def test_temporary_files_are_not_removed_through_a_link(tmp_path: Path) -> None:
    from reknit.worker.integrations.transformers.checkpoint_files import CheckpointFiles

    own, linked = (tmp_path / name / ".tmpAb12Cd" for name in ("checkpoint-1", "other"))
    for file in (own, linked):
        file.parent.mkdir()
        file.touch()
    (tmp_path / "checkpoint-2").symlink_to("other")
    CheckpointFiles(create_trainer(tmp_path), print, print).remove_temporary_files()
    assert linked.exists()
    assert not own.exists()


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        ("transformers:Trainer", "get_batch_samples"),
        ("transformers.trainer_callback:CallbackHandler", "call_event"),
        ("transformers.trainer_utils", "sort_checkpoints"),
        ("accelerate:Accelerator", "backward"),
    ],
)
def test_probe_names_a_missing_function(
    monkeypatch: pytest.MonkeyPatch, owner: str, name: str
) -> None:
    from reknit.worker.integrations.transformers import _compat

    monkeypatch.delattr(pkgutil.resolve_name(owner), name)
    with pytest.raises(UsageError, match=f"{name} is missing"):
        _compat.probe(object())


def test_probes_name_an_attribute_whose_assignment_would_have_no_effect(tmp_path: Path) -> None:
    from reknit.worker.integrations.transformers import _compat

    trainer = create_trainer(tmp_path)
    with pytest.raises(UsageError, match="has no current_gradient_accumulation_steps"):
        _compat.set_step_length(trainer, 3)
    trainer.train()
    _compat.set_step_length(trainer, 3)
    assert trainer.current_gradient_accumulation_steps == 3
    del trainer.callback_handler.eval_dataloader
    with pytest.raises(UsageError, match=r"has no .*callback_handler\.eval_dataloader"):
        _compat.probe_attributes(trainer)
