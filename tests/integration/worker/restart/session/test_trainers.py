"""A real Trainer that fails in its own save resumes from its session, and repeats that save."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import reknit
from reknit.errors import UsageError
from reknit.worker.process import agent_channel
from support.loops import LocalJob

pytestmark = pytest.mark.usefixtures("local_ranks")

DATA = [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.arange(24.0).view(6, 4).sin()]


class Failure(Exception):
    pass


class Script:
    """Trains for six steps, and lets the Trainer save after every second one.

    Attributes:
        steps: The steps that have run.
    """

    def __init__(self, directory: Path, job: LocalJob | None = None, *, fails: bool = False):
        self.directory = directory
        self.steps: list[int] = []
        self._fails = fails
        self._job = job
        # With this variable of an earlier attempt, Accelerate would create a process group.
        os.environ.pop("LOCAL_RANK", None)
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 1))

    def create_state(self) -> reknit.State:
        if self._job:
            agent_channel.set_agent(self._job.connect())
        return reknit.State(snapshot_every=1)

    def after_save(self, step: int, file: Path) -> None:
        """Leave the Trainer's checkpoint of step 4 incomplete, as a kill would."""
        if self._fails and step == 4:
            file.write_bytes(file.read_bytes()[:100])
            raise Failure

    @property
    def weights(self) -> list[float]:
        return nn.utils.parameters_to_vector(self.layers.parameters()).tolist()


def with_transformers(script: Script, *, resumes: bool = False) -> None:
    transformers = pytest.importorskip("transformers")
    from reknit.transformers import attach

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = script.layers

        def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
            return {"loss": nn.functional.mse_loss(self.layers(x), labels)}

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, _args: Any, state: Any, *_: Any, **__: Any) -> None:
            script.steps.append(state.global_step)

        def on_save(self, _args: Any, state: Any, *_: Any, **__: Any) -> None:
            step = state.global_step
            script.after_save(step, script.directory / f"checkpoint-{step}" / "model.safetensors")

    args = transformers.TrainingArguments(
        script.directory,
        max_steps=6,
        save_steps=2,
        per_device_train_batch_size=1,
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(Model(), args, train_dataset=DATA, callbacks=[Callback()])
    attach(trainer, script.create_state())
    trainer.train(resume_from_checkpoint=resumes)


def with_lightning(script: Script, *, resumes: bool = False) -> None:
    lightning = pytest.importorskip("lightning.pytorch")
    from reknit.lightning import attach

    class Model(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = script.layers

        def training_step(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
            script.steps.append(self.global_step + 1)
            return nn.functional.mse_loss(self.layers(batch["x"]), batch["labels"])

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(self.parameters())

    class Checkpoint(lightning.callbacks.ModelCheckpoint):
        def on_train_batch_end(self, trainer: Any, *arguments: Any) -> None:
            super().on_train_batch_end(trainer, *arguments)
            script.after_save(trainer.global_step, script.directory / "step=4.ckpt")

    trainer = lightning.Trainer(
        max_steps=6,
        accelerator="cpu",
        callbacks=[Checkpoint(script.directory, "{step}", every_n_train_steps=2, save_top_k=-1)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    attach(trainer, script.create_state())
    loader = torch.utils.data.DataLoader(DATA, shuffle=True)
    trainer.fit(Model(), loader, ckpt_path=script.directory / "step=4.ckpt" if resumes else None)


@pytest.mark.parametrize("train", [with_transformers, with_lightning])
def test_trainer_repeats_the_step_whose_save_has_failed(
    tmp_path: Path, train: Callable[..., None]
) -> None:
    train(reference := Script(tmp_path / "reference"))
    job = LocalJob()
    with pytest.raises(Failure):
        train(Script(tmp_path / "job", job, fails=True))

    train(resumed := Script(tmp_path / "job", job), resumes=True)

    assert resumed.steps == [3, 4, 5, 6]  # Step 3 is repeated to verify the resume.
    assert resumed.weights == reference.weights


@pytest.mark.parametrize(
    ("train", "private_name"),
    [
        (with_transformers, "transformers.Trainer._finalize_training"),
        (with_lightning, "lightning.pytorch.loops.fit_loop._FitLoop.on_advance_start"),
    ],
)
def test_missing_private_name_is_an_error_before_the_first_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, train: Callable[..., None], private_name: str
) -> None:
    pytest.importorskip(private_name.partition(".")[0])
    monkeypatch.delattr(private_name)
    with pytest.raises(UsageError, match=private_name.rpartition(".")[2]):
        train(Script(tmp_path, LocalJob()))
