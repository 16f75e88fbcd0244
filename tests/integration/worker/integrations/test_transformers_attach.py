"""`reknit.transformers.attach` outside a job, its probes, and its checks of the Trainer's
settings.
"""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

import reknit
from reknit._utils.errors import UsageError
from reknit.worker.state.items import _accelerate_compat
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
    _compat.probe_methods()
    _compat.probe_attributes(trainer)
    assert len(_accelerate_compat.prepared_loaders(trainer.accelerator)) == 1
    assert _accelerate_compat.prepared_schedulers(trainer.accelerator) == []
    monkeypatch.setattr(type(trainer), "_run_epoch", lambda self, epoch: None)
    with pytest.raises(UsageError, match="_run_epoch is missing or has other parameters"):
        _compat.probe_methods()
    with pytest.raises(UsageError, match="has no list _dataloaders"):
        _accelerate_compat.prepared_loaders(object())


@pytest.mark.parametrize(("name", "older"), [("transformers", "5.4.9"), ("accelerate", "1.10.1")])
def test_release_below_the_declared_bound_is_an_error(
    monkeypatch: pytest.MonkeyPatch, name: str, older: str
) -> None:
    from reknit.worker.integrations.transformers import _compat

    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    bounds = dict(line.split(">=") for line in project["optional-dependencies"]["transformers"])
    package = getattr(_compat, name)
    monkeypatch.setattr(package, "__version__", f"{bounds[name]}.0")
    _compat.check_versions()
    monkeypatch.setattr(package, "__version__", older)
    with pytest.raises(UsageError, match=f"needs {name} {bounds[name]} or later.*but {older}"):
        _compat.check_versions()


@pytest.mark.parametrize("option", ["auto_find_batch_size", "ignore_data_skip"])
def test_settings_that_prevent_a_resume_are_errors(tmp_path: Path, option: str) -> None:
    from reknit.worker.integrations.transformers import settings

    with pytest.raises(UsageError, match=option):
        settings.reject_unsupported(create_trainer(tmp_path, **{option: True}))


def test_collator_with_a_seed_is_named(tmp_path: Path) -> None:
    import transformers

    from reknit.worker.integrations.transformers import settings

    trainer = create_trainer(tmp_path)
    assert list(settings.inexact_settings(trainer)) == []
    trainer.data_collator = transformers.DataCollatorForLanguageModeling(None, mlm=False, seed=1)
    assert "the data collator has its own seed" in next(settings.inexact_settings(trainer))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"global_batch": 8}, "from 12 to 8"),
        ({"accumulation_steps": 3, "max_steps": 150}, "150 steps instead of 100"),
    ],
)
def test_arguments_that_change_the_meaning_of_saved_steps_are_errors(
    change: dict[str, int], message: str
) -> None:
    from reknit.worker.integrations.transformers.progress import check_plan

    saved = {
        "global_batch": 12,
        "accumulation_steps": 2,
        "max_steps": 100,
        "requested_length": (-1, 1),
    }
    check_plan(saved, saved | {"max_steps": 200})
    check_plan(
        saved, saved | {"max_steps": 200, "accumulation_steps": 3, "requested_length": (-1, 2)}
    )
    with pytest.raises(UsageError, match=message):
        check_plan(saved, saved | change)


@pytest.mark.parametrize("sampling", ["random", "sequential", "group_by_length"])
def test_size_is_fixed_when_the_sampler_depends_on_the_accumulation(
    tmp_path: Path, sampling: str
) -> None:
    from reknit.worker.integrations.transformers.resizing import fixed_size_reason
    from reknit.worker.state.batch_plan import BatchPlan

    trainer = create_trainer(tmp_path, train_sampling_strategy=sampling)
    reason = fixed_size_reason(trainer, trainer.get_train_dataloader(), BatchPlan(1, 8, 1))
    assert (reason is not None) == (sampling == "group_by_length")


def test_eval_on_start_is_restored_if_a_resume_fails_before_its_first_epoch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import transformers

    from reknit.worker.integrations.transformers import attachment

    class Failing(transformers.TrainerCallback):
        def on_train_begin(self, args: Any, *_: Any, **__: Any) -> None:
            assert not args.eval_on_start
            raise OSError("the callback has failed")

    # Only a job can provide a saved state.
    monkeypatch.setattr(attachment, "Training", lambda *_, **__: mock.Mock(resumes=True))
    monkeypatch.setattr(attachment.resizing, "keep_global_batch", lambda _, loader, __: loader)
    trainer = create_trainer(tmp_path, eval_on_start=True)
    attached = attachment._Attachment(trainer, mock.Mock())
    trainer.add_callback(attached)
    trainer.add_callback(Failing)
    with pytest.raises(OSError, match="the callback has failed"):
        attached.train(trainer.train)
    assert trainer.args.eval_on_start
