"""Examines how the items of a ``State`` use Accelerate, DeepSpeed and FSDP."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

import torch
from torch import nn

from reknit._compat import torch_internals
from reknit._utils.errors import UsageError
from reknit._utils.optional_classes import class_if_imported
from reknit.worker.state.group import report
from reknit.worker.state.items import accelerate_items, deepspeed_items

from . import optimizers


def reject_fsdp1(items: Mapping[str, Any]) -> None:
    """Raise ``UsageError`` if an item uses FSDP1.

    Its ``state_dict()`` gathers the whole model on every rank.
    """
    for name, item in items.items():
        if _uses_fsdp1(item):
            raise UsageError(
                f"State does not support FSDP1 (FullyShardedDataParallel), which {name} uses",
                hint=(
                    "shard the model with FSDP2 (torch.distributed.fsdp.fully_shard, or "
                    "fsdp_version=2 in Accelerate); to keep FSDP1, remove State and let the "
                    "script load its own checkpoints"
                ),
            )


def lacks_accelerator(items: Mapping[str, Any]) -> bool:
    """Return whether a result of ``Accelerator.prepare(optimizer)`` is declared on its own.

    Without the ``Accelerator``, the ``State`` cannot see the progress of a gradient accumulation.
    """
    if declares_accelerator(items):
        return False
    return any(map(accelerate_items.is_prepared_optimizer, items.values()))


def declares_accelerator(items: Mapping[str, Any]) -> bool:
    """Return whether the ``State`` has an ``Accelerator``."""
    return any(map(accelerate_items.is_accelerator, items.values()))


class AccumulationDetector:
    """Detects gradients that a framework has accumulated, but has not reduced across ranks yet.

    A snapshot would omit these gradients, so the caller postpones it. The checks are local to this
    rank, and do not communicate.
    """

    def __init__(self) -> None:
        self._can_inspect_fsdp = True

    def has_unreduced_gradients(self, items: Collection[Any], modules: Iterable[nn.Module]) -> bool:
        """Return whether Accelerate, DeepSpeed or FSDP2 is in the middle of an accumulation.

        Args:
            items: All items of the ``State``, which may include accelerators and engines.
            modules: The items that are modules, which may use FSDP2.
        """
        accelerators = filter(accelerate_items.is_accelerator, items)
        if any(not accelerator.sync_gradients for accelerator in accelerators):
            return True
        engines = filter(deepspeed_items.is_engine, items)
        if any(deepspeed_items.EngineState(engine).is_accumulating() for engine in engines):
            return True
        return self._is_fsdp2_accumulating(modules)

    def _is_fsdp2_accumulating(self, modules: Iterable[nn.Module]) -> bool:
        """Inspect private attributes of FSDP2, which has no public API for this.

        If this version of torch lacks them, warn once, and return False from then on. Returning
        True would postpone all snapshots, even in scripts that do not accumulate.
        """
        if not self._can_inspect_fsdp:
            return False

        try:
            return any(map(torch_internals.has_unreduced_gradients, modules))
        except AttributeError as error:
            self._can_inspect_fsdp = False
            report(
                "warning: State cannot detect an unfinished accumulation of FSDP2 in this "
                f"version of torch ({error}); if you use set_requires_gradient_sync(False), make "
                "each step a complete accumulation"
            )
            return False


def _uses_fsdp1(item: Any) -> bool:
    """Return whether an accelerator is configured for FSDP1, or a module or optimizer uses it."""
    if accelerate_items.is_accelerator(item):
        plugin = getattr(item.state, "fsdp_plugin", None)
        return getattr(plugin, "fsdp_version", None) == 1

    parts: list[object] = []
    if isinstance(item, nn.Module):
        parts = [*item.modules(), *item.parameters()]
    elif isinstance(item, torch.optim.Optimizer):
        parts = list(optimizers.parameters_of(item))
    # An optimizer or an inner module does not contain the wrapper, but has its flat parameters.
    kinds = (
        class_if_imported("torch.distributed.fsdp", "FullyShardedDataParallel"),
        class_if_imported("torch.distributed.fsdp", "FlatParameter"),
    )
    return any(isinstance(part, kinds) for part in parts)
