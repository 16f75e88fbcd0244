"""A restarted search never receives the result of other settings, and a healthy job continues."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import reknit
from reknit.errors import StateError
from reknit.worker.process import agent_channel
from support.forked_job import ForkedJob, Rank
from support.loops import LocalJob

pytestmark = pytest.mark.usefixtures("local_ranks")

DATA = [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.arange(16.0).view(4, 4).sin()]
DEFAULTS = {"lr": 0.1, "decay": 0.0, "dropout": 0.1, "epochs": 2, "batch": 1, "warmup": 2}
Trial = Callable[["Search", dict[str, Any]], None]


class Failure(Exception):
    pass


class Search:
    """Runs trials of eight steps each, in attempts that resume each other.

    Attributes:
        results: The number of trials whose results the latest attempt has used.
    """

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self.directory = directory
        self.patch = patch
        self.job = LocalJob()
        self.results = self._remaining = 0

    def run(
        self,
        trial: Trial,
        changes: Sequence[dict[str, Any]],
        *,
        restarts: int = 0,
        fail_at: int = 0,
        response: str = "stop",
    ) -> None:
        agent_channel.set_agent(self.job.connect(on_resume_mismatch=response))
        self.patch.setenv("TORCHELASTIC_RESTART_COUNT", str(restarts))
        self.results, self._remaining = 0, fail_at
        for change in changes:
            torch.manual_seed(0)
            trial(self, DEFAULTS | change)
            self.results += 1

    def interrupt(self, trial: Trial, trials: int, step: int) -> None:
        with pytest.raises(Failure):
            self.run(trial, [{}] * trials, fail_at=step)

    def step(self) -> None:
        self._remaining -= 1
        if not self._remaining:
            raise Failure


@pytest.fixture
def search(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Search:
    monkeypatch.chdir(tmp_path)
    return Search(tmp_path, monkeypatch)


def with_state(search: Search, values: dict[str, Any]) -> None:
    model = nn.Sequential(nn.Dropout(values["dropout"]), nn.Linear(4, 1))
    optimizer = torch.optim.AdamW(model.parameters(), values["lr"], weight_decay=values["decay"])
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=values["warmup"])
    state = reknit.State(
        model=model, optimizer=optimizer, scheduler=scheduler, started=time.time(), snapshot_every=1
    )
    for _ in state.loop(range(values["epochs"])):
        for batch in state.loop(DATA):
            search.step()
            if values.get("applies_rate"):
                optimizer.param_groups[0]["initial_lr"] = values["lr"]
            model(batch["x"]).sum().backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()


def with_lightning(search: Search, values: dict[str, Any]) -> None:
    lightning = pytest.importorskip("lightning.pytorch")
    from reknit.lightning import attach

    class Model(lightning.LightningModule):
        def __init__(self, lr: float, config: dict[str, Any]) -> None:
            super().__init__()
            self.save_hyperparameters()
            self.layer = nn.Linear(4, 1)

        def training_step(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
            if len(self.trainer.callbacks) == 0:  # The Tuner adds one.
                search.step()
            return self.layer(nn.functional.dropout(batch["x"], values["dropout"])).square().mean()

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.AdamW(
                self.parameters(), self.hparams.lr, weight_decay=values["decay"]
            )

    labels = {"started": time.time(), "name": f"run-{time.time_ns()}", "path": f"/{time.time_ns()}"}
    model = Model(values["lr"], {name: values[name] for name in ("dropout", "warmup")} | labels)
    trainer = lightning.Trainer(max_epochs=values["epochs"], accelerator="cpu", barebones=True)
    loader = DataLoader(DATA, values["batch"])
    if "tuned_rate" in values:
        lightning.tuner.Tuner(trainer).lr_find(model, loader, num_training=3, update_attr=False)
        model.hparams.lr = values["tuned_rate"]
    attach(trainer, reknit.State(snapshot_every=1))
    trainer.fit(model, loader)


def with_transformers(search: Search, values: dict[str, Any]) -> None:
    transformers = pytest.importorskip("transformers")
    from reknit.transformers import attach

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.Sequential(nn.Dropout(values["dropout"]), nn.Linear(4, 1))

        def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
            search.step()
            return {"loss": nn.functional.mse_loss(self.layers(x), labels)}

    search.patch.delenv("LOCAL_RANK")  # Accelerate would create a process group.
    args = transformers.TrainingArguments(
        search.directory / str(time.time_ns()),
        run_name=str(time.time_ns()),
        learning_rate=values["lr"],
        weight_decay=values["decay"],
        num_train_epochs=values["epochs"],
        per_device_train_batch_size=values["batch"],
        warmup_steps=values["warmup"],
        logging_steps=values.get("logging", 100),
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(Model(), args, train_dataset=DATA)
    search.patch.setenv("LOCAL_RANK", "0")
    trainer.hp_search_backend = values.get("backend")  # As `hyperparameter_search` does.
    attach(trainer, reknit.State(snapshot_every=1))
    trainer.train()


TRIALS = [
    with_state,
    pytest.param(with_lightning, marks=pytest.mark.slow),
    pytest.param(with_transformers, marks=pytest.mark.slow),
]
CHANGES = {"lr": 0.2, "decay": 0.1, "dropout": 0.2, "epochs": 1, "warmup": 3, "batch": 2}


@pytest.mark.parametrize("trial", TRIALS)
def test_skipped_training_must_have_its_saved_settings(
    search: Search, trial: Trial, capfd: pytest.CaptureFixture[str]
) -> None:
    search.interrupt(trial, trials=2, step=12)
    for name, value in CHANGES.items():
        if (trial, name) != (with_state, "batch"):  # A skipped training runs no inner loop.
            with pytest.raises(StateError, match=f"training 1 was saved with .* with {value},"):
                search.run(trial, [{name: value}, {}])
            assert search.results == 0

    search.run(trial, [{"logging": 50}, {}], restarts=1)
    output = capfd.readouterr().err
    assert "resume verified" in output
    assert "reknit: warning" not in output


@pytest.mark.parametrize("trial", TRIALS[1:])
def test_last_trainer_must_have_its_settings_once_it_has_finished(
    search: Search, trial: Trial
) -> None:
    search.run(trial, [{}])
    with pytest.raises(StateError, match=r"training 1 was saved with optimizer\.lr = 0\.1"):
        search.run(trial, [{"lr": 0.2}])
    with pytest.raises(StateError, match=r"training 1 was saved with limit\."):
        search.run(trial, [{"epochs": 1}])
    search.run(trial, [{"epochs": 3}])


@pytest.mark.parametrize("trial", TRIALS)
@pytest.mark.parametrize("name", ["lr", "dropout"])
def test_interrupted_training_with_other_settings_needs_the_flag(
    search: Search, trial: Trial, name: str, capfd: pytest.CaptureFixture[str]
) -> None:
    search.interrupt(trial, trials=2, step=4)
    with pytest.raises(StateError, match=r"training 1 was saved with .* with 0\.2,"):
        search.run(trial, [{name: 0.2}, {}], restarts=1)
    search.run(trial, [{name: 0.2}, {}], restarts=1, response="alert")
    output = capfd.readouterr().err
    assert "warning: training 1 was saved with" in output
    assert "resume verified" not in output


def test_more_epochs_cause_no_warning(search: Search, capfd: pytest.CaptureFixture[str]) -> None:
    search.interrupt(with_state, trials=1, step=4)
    search.run(with_state, [{"epochs": 3}])
    assert "warning" not in capfd.readouterr().err


@pytest.mark.parametrize("is_applied", [False, True])
def test_deliberate_edit_survives_a_later_failure(search: Search, is_applied: bool) -> None:
    search.interrupt(with_state, trials=2, step=4)
    changes = [{"lr": 0.2, "applies_rate": is_applied}, {}]
    with pytest.raises(Failure):
        search.run(with_state, changes, fail_at=10, response="stop" if is_applied else "alert")
    assert search.results == 1
    search.run(with_state, changes, restarts=1)


def test_last_training_continues_with_an_edit_and_more_epochs(search: Search) -> None:
    search.interrupt(with_state, trials=2, step=12)
    search.run(with_state, [{}, {"lr": 0.2, "applies_rate": True, "epochs": 3}])


@pytest.mark.slow
def test_trial_of_a_trainer_stops_even_after_a_planned_stop(search: Search) -> None:
    search.interrupt(with_transformers, trials=1, step=4)
    with pytest.raises(StateError, match="training 1 was saved with"):
        search.run(with_transformers, [{"warmup": 3, "backend": "optuna"}])


@pytest.mark.slow
def test_rate_of_the_tuner_may_differ(search: Search, capfd: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("lightning")
    search.patch.setattr("reknit.worker.integrations.lightning.fit._has_tuned", threading.Event())
    with pytest.raises(Failure):
        search.run(with_lightning, [{"tuned_rate": 0.1}] * 2, fail_at=12)
    search.run(with_lightning, [{"tuned_rate": 0.2}] * 2, restarts=1)
    assert "warning: training 1 was saved with optimizer.lr = 0.1" in capfd.readouterr().err


def test_all_ranks_stop_but_a_rate_may_follow_the_world_size(job: ForkedJob) -> None:
    def script(rank: Rank, rate: float, crash_in: int | None = None) -> None:
        for trial in range(2):
            model = nn.Linear(1, 1)
            nn.init.zeros_(model.weight), nn.init.zeros_(model.bias)
            optimizer = torch.optim.SGD(model.parameters(), rate * rank.size)
            state = reknit.State(model=model, optimizer=optimizer, snapshot_every=1)
            for step in state.loop(range(4)):
                if (trial, step) == (crash_in, 3):
                    rank.crash()

    job.run(lambda rank: script(rank, 0.1, crash_in=1), "aa")
    stopped = job.run(lambda rank: script(rank, 0.3), "aa")
    assert stopped.exit_codes == [1, 1]
    assert stopped.output.count("attributed to the wrong settings") >= 2
    assert job.run(lambda rank: script(rank, 0.1), "a").exit_codes == [0]


def test_finished_training_can_be_extended_at_another_world_size(job: ForkedJob) -> None:
    """Only rank 0 knows that the limit was raised, but all ranks must run the same collectives."""

    def script(steps: int) -> None:
        for _ in reknit.State(step=0).loop(range(steps)):
            pass

    assert job.run(lambda _: script(2), "a").exit_codes == [0]
    assert job.run(lambda _: script(3), "aa").exit_codes == [0, 0]
