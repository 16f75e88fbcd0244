"""The objects of a ``Trainer.fit`` whose changed attributes are saved."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import nn
from torch.utils.data import DataLoader, Dataset

from reknit.worker.state.attributes.owners import Root
from reknit.worker.state.items.held_modules import name_by_class
from reknit.worker.state.loaders import index_sampler

from . import _compat
from .trainer_state import metric_classes

_LIBRARIES = ("datasets.", "lightning.", "pytorch_lightning.")


def find_roots(trainer: Any, declared: Mapping[str, Any]) -> tuple[dict[str, Root], list[object]]:
    """Return the roots, and the objects that other items save."""
    package = _compat.package_of(trainer)
    module, datamodule = trainer.lightning_module, trainer.datamodule
    roots = _data_roots(trainer)
    excluded = [
        trainer,
        *trainer.loggers,
        *(config.scheduler for config in trainer.lr_scheduler_configs),
        *(item for item in declared.values() if not isinstance(item, nn.Module)),
        *(layer for layer in module.modules() if isinstance(layer, metric_classes())),
    ]
    for name, callback in name_by_class(trainer.callbacks).items():
        has_own_state = type(callback).state_dict is not package.Callback.state_dict
        if has_own_state or _is_from_library(callback):
            excluded.append(callback)
        else:
            roots[name] = Root(callback)
    for name, value, base in (
        ("datamodule", datamodule, package.LightningDataModule),
        ("model", module, package.LightningModule),
    ):
        if value is not None:
            roots[name] = Root(value, {*vars(base()), _compat.INITIAL_ARGUMENTS})
    return roots, excluded


def _data_roots(trainer: Any) -> dict[str, Root]:
    [loader] = _compat.training_loaders(trainer)
    roots = {}
    # A reloaded loader may have other objects in each epoch.
    if isinstance(loader, DataLoader) and not trainer.reload_dataloaders_every_n_epochs:
        parts = {
            "dataset": loader.dataset,
            "collator": loader.collate_fn,
            "sampler": index_sampler(loader),
        }
        roots = {name: Root(value, is_data=True) for name, value in parts.items()}
        # Any further dataset serves the validation.
        for owner in (trainer.datamodule, trainer.lightning_module):
            for name, value in getattr(owner, "__dict__", {}).items():
                if isinstance(value, Dataset) and value is not loader.dataset:
                    roots[f"data.{name}"] = Root(value, is_data=True, is_only_loaded=True)
    return {name: root for name, root in roots.items() if not _is_from_library(root.value)}


def _is_from_library(value: object) -> bool:
    return type(value).__module__.startswith(_LIBRARIES)
