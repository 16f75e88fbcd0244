"""The world sizes that are reported for the settings of a Lightning Trainer, which is not
started.
"""

from __future__ import annotations

import importlib
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import reknit
from reknit.events import UsableSizes
from reknit.worker.integrations.lightning.resizing import BatchSettings
from reknit.worker.process import agent_channel
from reknit.worker.restart import accumulation
from reknit.worker.restart.resizing import BatchPlanner
from reknit.worker.state.group import Group

pytestmark = pytest.mark.slow  # Importing Lightning takes several seconds.

DATA: Any = range(64)


class Training:
    """A Trainer with one rank, and its latest report."""

    usable: UsableSizes

    def __init__(self) -> None:
        self.package = importlib.import_module("lightning.pytorch")
        self.module = self.package.LightningModule()
        self.loader = DataLoader(DATA, 4, sampler=DistributedSampler(DATA, num_replicas=1, rank=0))

    def prepare(self, *, resizable: bool = False, **options: Any) -> BatchSettings:
        options = {"strategy": "ddp", "accumulate_grad_batches": 2, **options}
        self.trainer = self.package.Trainer(accelerator="cpu", devices=1, logger=False, **options)
        self.trainer.strategy.connect(self.module)
        handle: Any = SimpleNamespace(batch_planner=BatchPlanner(Group()), resizable=resizable)
        settings = BatchSettings(self.trainer, handle, None)
        with settings.adapting_to(self.loader):
            return settings

    def record(self, _source: str, usable: UsableSizes, **_: int) -> None:
        self.usable = usable

    def assert_fixed(self, reason: str) -> None:
        assert self.usable.sizes == (1,)
        assert reason in self.usable.reason


@pytest.fixture
def training(monkeypatch: pytest.MonkeyPatch) -> Training:
    training = Training()
    monkeypatch.setattr(agent_channel, "restrict_sizes", training.record)
    monkeypatch.setattr(accumulation, "_declared", None)
    return training


def test_single_device_strategy_fixes_size(training: Training) -> None:
    training.prepare(strategy="auto")
    training.assert_fixed("single device")


def test_accumulation_scheduler_fixes_size(training: Training) -> None:
    training.prepare(callbacks=[training.package.callbacks.GradientAccumulationScheduler({1: 4})])
    training.assert_fixed("changes accumulate_grad_batches")


def test_assigned_accumulation_fixes_size_for_later_loaders(training: Training) -> None:
    settings = training.prepare()
    settings.check_accumulation()
    assert training.usable.sizes == (1, 2)
    training.trainer.accumulate_grad_batches = 4
    settings.check_accumulation()
    with settings.adapting_to(training.loader):
        training.assert_fixed("changes accumulate_grad_batches")


def test_manual_optimization_fixes_size(training: Training) -> None:
    training.module.automatic_optimization = False
    training.prepare(accumulate_grad_batches=1)
    training.assert_fixed("manual optimization")


@pytest.mark.parametrize(
    ("interval", "frequency", "sizes"),
    [("step", 2, (1,)), ("step", 1, (1, 2)), ("epoch", 2, (1, 2))],
)
def test_frequency_in_batches_fixes_size(
    training: Training, interval: str, frequency: int, sizes: tuple[int, ...]
) -> None:
    settings = training.prepare()
    scheduler = torch.optim.lr_scheduler.StepLR(torch.optim.SGD([torch.zeros(1)]), 1)
    config = training.package.utilities.types.LRSchedulerConfig(
        scheduler, interval=interval, frequency=frequency
    )
    training.trainer.strategy.lr_scheduler_configs = [config]
    settings.start_training()
    assert training.usable.sizes == sizes


def test_custom_sampler_fixes_size_unless_resizable(training: Training) -> None:
    training.loader = DataLoader(DATA, 4, sampler=list(DATA))
    training.prepare()
    training.assert_fixed("plain DistributedSampler")
    training.prepare(resizable=True)
    assert training.usable.sizes == (1, 2)


def test_unknown_batch_size_fixes_size_unless_declared(training: Training) -> None:
    training.loader = DataLoader(DATA, batch_size=None)
    training.prepare(resizable=True)
    training.assert_fixed("no batch_size")
    steps = reknit.accumulation_steps(global_batch_size=8, micro_batch_size=4)
    training.prepare(resizable=True, accumulate_grad_batches=steps)
    assert training.usable.sizes == (1, 2)


def test_accumulation_of_one_prevents_growth_unless_declared(training: Training) -> None:
    training.prepare(accumulate_grad_batches=1)
    training.assert_fixed("reknit.accumulation_steps(global_batch_size=4, micro_batch_size=1)")
    assert (
        reknit.accumulation_steps(global_batch_size=4, micro_batch_size=1)
        == training.loader.batch_size
    )
    training.prepare(accumulate_grad_batches=1)
    assert training.usable.sizes == (1, 2, 4)


def test_validation_interval_is_restored_if_the_loader_fails(training: Training) -> None:
    training.prepare(val_check_interval=4)
    handle: Any = SimpleNamespace(batch_planner=BatchPlanner(Group()), resizable=False)
    settings = BatchSettings(training.trainer, handle, declared_world_size=2)
    with suppress(OSError), settings.adapting_to(training.loader):
        assert training.trainer.val_check_interval == 1
        raise OSError
    assert training.trainer.val_check_interval == 4
