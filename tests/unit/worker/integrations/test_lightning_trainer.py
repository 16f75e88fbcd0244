"""Tests that reknit's Lightning Trainer with one worker matches the standard Trainer up to rounding."""

from __future__ import annotations

import csv
import re
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
import torchmetrics
from lightning.pytorch.callbacks import (
    Callback,
    EarlyStopping,
    ModelCheckpoint,
    StochasticWeightAveraging,
    WeightAveraging,
)
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader, TensorDataset

from reknit.config.child_process_env import WORKER
from reknit.lightning import Trainer
from reknit.runtime.errors import UsageError
from reknit.worker.integrations.lightning import _compat, csv_writer
from reknit.worker.process import script_misuse


def points(count: int, seed: int) -> TensorDataset:
    rng = torch.Generator().manual_seed(seed)
    x = torch.randn(count, 4, generator=rng)
    return TensorDataset(x, (x.sum(1) > 0).long())


class Data(lightning.LightningDataModule):
    def train_dataloader(self) -> Any:
        # 9 batches, so the epoch's last step has one batch of 2 samples.
        return DataLoader(points(26, 1), batch_size=3)

    def val_dataloader(self) -> Any:
        return DataLoader(points(10, 2), batch_size=4)


class Module(lightning.LightningModule):
    """A typical LightningModule with metrics, logging and a scheduler."""

    def __init__(self, schedule: str = "step") -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 2))
        self.seen, self.right = (torchmetrics.classification.MulticlassAccuracy(2, average="micro") for _ in range(2))
        self.schedule, self.epochs = schedule, 0

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        x, labels = batch
        logits = self.layers(x)
        loss = torch.nn.functional.cross_entropy(logits, labels)
        self.seen(logits, labels)
        self.log("train_loss", loss, on_step=False, on_epoch=True, prog_bar=True)
        self.log("count", float(len(x)), on_step=False, on_epoch=True, reduce_fx="sum")
        self.log("train_right", self.seen, on_step=False, on_epoch=True)
        return {"loss": loss}

    def validation_step(self, batch: Any) -> None:
        logits = self.layers(batch[0])
        self.right(logits, batch[1])
        self.log_dict({"val_loss": torch.nn.functional.cross_entropy(logits, batch[1]), "val_right": self.right})

    def on_train_epoch_end(self) -> None:
        self.epochs += 1

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), lr=0.5, momentum=0.9)
        if self.schedule == "plateau":
            plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.1)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, "monitor": "val_loss"}}
        by_step = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        return [optimizer], [{"scheduler": by_step, "interval": self.schedule}]


def trained(kind: type, directory: Path, module: Any = None, ckpt_path: Any = None, **more: Any) -> Any:
    defaults = {
        "max_epochs": 3,
        "accumulate_grad_batches": 4,
        "accelerator": "cpu",
        "default_root_dir": directory,
        "logger": CSVLogger(directory, flush_logs_every_n_steps=1),
        "log_every_n_steps": 1,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "gradient_clip_val": 1.0,
    }
    trainer = kind(**(defaults | more))
    trainer.fit(module or Module(), datamodule=Data(), ckpt_path=ckpt_path)
    return trainer


def compare(ours: Any, theirs: Any) -> None:
    for (name, here), there in zip(ours.model.named_parameters(), theirs.model.parameters(), strict=True):
        torch.testing.assert_close(here, there, rtol=1e-4, atol=1e-6, msg=lambda text, name=name: f"{name}: {text}")
    logged = [{k: float(v) for k, v in each.callback_metrics.items()} for each in (ours, theirs)]
    assert logged[0] == pytest.approx(logged[1], rel=1e-4)
    rows = []
    for each in (ours, theirs):
        with Path(each.logger.log_dir, "metrics.csv").open() as file:
            rows.append([{k: float(v) for k, v in row.items() if v} for row in csv.DictReader(file)])
    assert rows[0] == [pytest.approx(row, rel=1e-4) for row in rows[1]]
    assert (ours.global_step, ours.current_epoch) == (theirs.global_step, theirs.current_epoch)


def test_csv_logger_keeps_all_rows_when_main_process_changes(tmp_path: Path) -> None:
    older, first, second = (CSVLogger(tmp_path, version=0, flush_logs_every_n_steps=1) for _ in range(3))
    older.log_metrics({"old": 9}, 0)
    csv_writer.enable_append([first])
    csv_writer.begin_run([first])
    first.log_metrics({"b": 1}, 0)
    csv_writer.enable_append([second])
    second.log_metrics({"a": 2}, 1)
    first.log_metrics({"b": 3}, 2)
    assert Path(first.log_dir, "metrics.csv").read_text().split() == ["a,b,step", ",1,0", "2,,1", ",3,2"]


def test_draining_worker_finishes_validation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class ReceivesSigterm(Module):
        def on_validation_start(self) -> None:
            monkeypatch.setenv(WORKER, "under a launcher")
            self.trainer._signal_connector.received_sigterm = True

    assert trained(Trainer, tmp_path, ReceivesSigterm(), max_epochs=1, num_sanity_val_steps=0).model.epochs == 1


@pytest.mark.parametrize(
    "more",
    [
        {"module": "step"},
        {"module": "epoch", "val_check_interval": 4, "limit_train_batches": 8},
        {"module": "plateau", "precision": "bf16-true"},
        {"module": "step", "max_steps": 5, "max_epochs": None},
    ],
    ids=lambda more: ", ".join(map(str, more.values())),
)
def test_weights_and_logs_match_standard_trainer(more: dict[str, Any], tmp_path: Path) -> None:
    schedule = more["module"]
    both = [
        trained(kind, tmp_path / kind.__module__, **(more | {"module": Module(schedule)}))
        for kind in (Trainer, lightning.Trainer)
    ]
    if "precision" not in more:
        compare(*both)
    assert both[0].model.epochs == both[1].model.epochs


def test_callbacks_checkpoint_stop_early_and_resume(tmp_path: Path) -> None:
    both = []
    for kind in (Trainer, lightning.Trainer):
        directory = tmp_path / kind.__module__
        best = ModelCheckpoint(directory / "best", monitor="val_loss", save_top_k=2, save_last=True)
        stop = EarlyStopping("val_loss", min_delta=0.05, patience=1)
        trainer = trained(kind, directory, callbacks=[best, stop], max_epochs=40)
        assert trainer.current_epoch < 40, "training must stop early"
        saved = sorted(str(one.relative_to(directory)) for one in directory.rglob("*.ckpt"))
        both.append((trainer, saved, Path(best.best_model_path).name, float(best.best_model_score)))
    compare(both[0][0], both[1][0])
    assert both[0][1:3] == both[1][1:3]
    assert both[0][3] == pytest.approx(both[1][3], rel=1e-4)
    found = both[0][0].validate(ckpt_path="best", datamodule=Data(), verbose=False)
    assert found[0]["val_loss"] == pytest.approx(both[0][3], rel=1e-5)

    directory = tmp_path / "again"
    whole = trained(
        Trainer, directory / "whole", callbacks=[ModelCheckpoint(directory, save_top_k=-1, filename="{epoch}")]
    )
    rest = trained(Trainer, directory / "rest", ckpt_path=directory / "epoch=0.ckpt")
    assert (rest.global_step, rest.current_epoch) == (whole.global_step, whole.current_epoch)
    for here, there in zip(rest.model.parameters(), whole.model.parameters(), strict=True):
        assert torch.equal(here, there)


def test_private_lightning_apis_exist(tmp_path: Path) -> None:
    """The functions that assign a private attribute would not notice if Lightning renamed it."""
    _compat.check_version()
    trainer = lightning.Trainer(accelerator="cpu", logger=False, default_root_dir=tmp_path)
    for owner, names in (
        (trainer.fit_loop.epoch_loop, ("_batches_that_stepped", "_results")),
        (trainer._logger_connector, ("_first_loop_iter", "_callback_metrics")),
        (ModelCheckpoint(), ("_train_time_interval",)),
        (CSVLogger(tmp_path), ("_version", "_experiment")),
        (Module(), ("_current_fx_name",)),
        (Module().seen, ("_defaults", "_reductions", "_computed", "_update_count")),
    ):
        assert set(names) <= set(vars(owner))


class Forgetful(Callback):
    def __init__(self) -> None:
        self.lost_count, self._saved_count = 0, 0

    def on_train_batch_end(self, *_: Any) -> None:
        self.lost_count += 1
        self._saved_count += 1

    def state_dict(self) -> dict[str, Any]:
        return {"saved_count": self._saved_count}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._saved_count = state["saved_count"]


class WithHistory(Module):
    def __init__(self) -> None:
        super().__init__()
        self.history: list[int] = []

    def on_train_epoch_end(self) -> None:
        super().on_train_epoch_end()
        self.history.append(self.epochs)


def test_attributes_that_are_not_saved_are_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(script_misuse, "_warned", set())
    trained(Trainer, tmp_path, WithHistory(), callbacks=[Forgetful()])
    named = re.findall(r"\b(?:module|datamodule|Forgetful)\.\w+", capsys.readouterr().err)
    assert named == ["Forgetful.lost_count", "module.history"]


class Manual(Module):
    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False


class Collects(Module):
    def __init__(self) -> None:
        super().__init__()
        self.outputs: list[Any] = []

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        found = super().training_step(batch, batch_idx)
        self.outputs.append(found["loss"].detach())
        return found


class KeepsAll(Module):
    def __init__(self) -> None:
        super().__init__()
        self.curve = torchmetrics.classification.BinaryAUROC()

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.curve.update(torch.rand(len(batch[1])), batch[1])
        return super().training_step(batch, batch_idx)


class ReturnsNone(Module):
    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return None


class ChangesBatch(Callback):
    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, batch_idx: int) -> None:
        batch[0].mul_(2)


@pytest.mark.parametrize(
    ("why", "module", "more"),
    [
        ("automatic_optimization=False", Manual, {}),
        ("appends to self.outputs", Collects, {}),
        ("BinaryAUROC", KeepsAll, {}),
        ("returned None", ReturnsNone, {}),
        ("changes the batch", Module, {"callbacks": [ChangesBatch()]}),
        ("StochasticWeightAveraging", Module, {"callbacks": [StochasticWeightAveraging(0.1)]}),
        ("WeightAveraging", Module, {"callbacks": [WeightAveraging()]}),
        ("middle of a step", Module, {"val_check_interval": 3}),
    ],
)
def test_unsupported_feature_is_named_in_error(why: str, module: Any, more: Any, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=why) as caught:
        trained(Trainer, tmp_path, module(), **more)
    assert "Restart mode supports" in caught.value.hint
