"""Saves a DeepSpeed engine that was passed to ``State``.

Importing this module does not import DeepSpeed.

An engine is an ``nn.Module``, but its ``state_dict()`` omits the optimizer and the counters, and in
ZeRO stage 3 also the weights. ``State`` therefore saves an :class:`EngineState` in its place.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from reknit._utils.errors import UsageError
from reknit._utils.optional_classes import class_if_imported
from reknit.worker.state.tensors import module_extras

from . import _deepspeed_compat
from .accelerate_items import unwrap_optimizer

_COUNTERS = ("global_steps", "global_samples", "micro_steps", "skipped_steps")


def is_engine(item: object) -> bool:
    """Return whether an object is a ``DeepSpeedEngine``."""
    return isinstance(item, class_if_imported("deepspeed.runtime.engine", "DeepSpeedEngine"))


def stand_in(item: Any, declared: Iterable[Any]) -> Any:
    """Return the object to save for one of the ``declared`` items, which were passed to ``State``.

    An engine is replaced by an :class:`EngineState`. The model or optimizer of a declared engine is
    replaced by an object without state, so that it is not saved twice. Any other item is unchanged.
    """
    if "deepspeed" not in sys.modules:
        return item
    if not isinstance(item, (nn.Module, torch.optim.Optimizer, _optimizer_class())):
        return item
    if is_engine(item):
        return EngineState(item)

    unwrapped = unwrap_optimizer(item)
    for engine in filter(is_engine, declared):
        parts = (engine.module, engine.optimizer, getattr(engine, "basic_optimizer", None))
        if any(unwrapped is part for part in parts):
            return _SavedWithEngine()
    return item


def reject_part_of_engine(name: str, item: object) -> None:
    """Raise ``UsageError`` if a result of :func:`stand_in` can only be saved with its engine."""
    if "deepspeed" not in sys.modules:
        return
    if _is_managed_module(item) or isinstance(unwrap_optimizer(item), _optimizer_class()):
        raise UsageError(
            f"State cannot save {name}, because DeepSpeed manages its state",
            hint=(
                f"replace {name} with the engine that deepspeed.initialize() returns, as in "
                "State(engine=engine); the engine includes the model, the optimizer and the "
                "scheduler"
            ),
        )


class EngineState:
    """This rank's share of an engine.

    It consists of the weights, buffers, optimizer partitions, loss scaler, scheduler and counters.

    An unsupported engine is rejected only when it is saved or loaded. :meth:`parameters` and
    :meth:`optimizer_state` merely inspect the engine, and return empty results for such an engine.
    """

    def __init__(self, engine: Any) -> None:
        self._engine = engine

    def parameters(self) -> list[torch.Tensor]:
        """Return the weights and the master weights that this rank owns, without gathering them."""
        if self._unsupported_feature():
            return []
        return [
            *self._weights().values(),
            *_deepspeed_compat.master_weights(self._engine.optimizer),
        ]

    def optimizer_state(self) -> Any:
        """Return the optimizer's state for each partition of the master weights."""
        if self._unsupported_feature():
            return {}
        return self._engine.optimizer.optimizer.state

    def is_accumulating(self) -> bool:
        """Return whether DeepSpeed holds accumulated gradients, which :meth:`state_dict` omits."""
        try:
            return _deepspeed_compat.has_gradients(self._engine)
        except (AttributeError, KeyError):
            # This method runs often, so the full check is only used to explain a failure.
            self._check_supported()
            raise

    def state_dict(self) -> dict[str, Any]:
        """Return the state at the end of an accumulation. This method does not communicate.

        Raises:
            UsageError: If the engine's configuration or DeepSpeed's version is not supported.
        """
        self._check_supported()
        engine = self._engine
        entries = engine.module.state_dict(keep_vars=True)
        non_parameters = {
            key: value for key, value in entries.items() if not isinstance(value, nn.Parameter)
        }
        scheduler_state = None if engine.lr_scheduler is None else engine.lr_scheduler.state_dict()
        return {
            "settings": self._settings(),
            # Below stage 3, the weights are equal on all ranks. They must precede the tensors that
            # differ by rank, so that a snapshot can deduplicate them.
            "weights": self._weights(),
            "module": non_parameters,
            "extras": module_extras.read(engine.module, gradients=False),
            "optimizer": _deepspeed_compat.read_optimizer(engine.optimizer),
            "scheduler": scheduler_state,
            "counters": {name: getattr(engine, name) for name in _COUNTERS},
            "boundary": _deepspeed_compat.forced_boundary(engine),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of :meth:`state_dict` in place.

        In ZeRO stage 3, this method is collective.

        Raises:
            UsageError: If the engine's configuration or DeepSpeed's version is not supported.
            ValueError: If the state was saved with other settings or another model. Nothing has
                been loaded then.
        """
        self._check_supported()
        engine = self._engine
        weights = self._weights()
        self._check_matches(state, weights)

        self._load_optimizer_and_weights(state, weights)

        module_extras.load_buffers(engine.module, state["extras"], transient=True)
        # This entry omits the parameters, which were loaded above.
        engine.module.load_state_dict(state["module"], strict=False)
        module_extras.load_flags(engine.module, state["extras"])

        if state["scheduler"] is not None:
            engine.lr_scheduler.load_state_dict(state["scheduler"])
        for name, value in state["counters"].items():
            setattr(engine, name, value)
        if state["boundary"] is not None:
            engine.set_gradient_accumulation_boundary(state["boundary"])

    def _load_optimizer_and_weights(
        self, state: dict[str, Any], weights: dict[str, torch.Tensor]
    ) -> None:
        optimizer = self._engine.optimizer
        is_partitioned = self._engine.zero_optimization_partition_weights()
        if is_partitioned:
            # Releases the gathered weights, which become stale.
            optimizer.checkpoint_event_prologue()
        # Loading the optimizer may overwrite the weights, so the saved weights are copied last.
        _deepspeed_compat.load_optimizer(optimizer, state["optimizer"])
        for name, tensor in weights.items():
            tensor.copy_(state["weights"][name])
        if is_partitioned:
            # All-gathers the parameters that DeepSpeed keeps unpartitioned.
            optimizer.checkpoint_event_epilogue()

    def _weights(self) -> dict[str, torch.Tensor]:
        return {
            name: _deepspeed_compat.local_weights(parameter)
            for name, parameter in self._engine.module.named_parameters()
        }

    def _settings(self) -> dict[str, Any]:
        """Return the settings that determine the meaning of the partitions and of the counters.

        The keys appear in error messages, but checkpoints also store them, so do not reword them.
        """
        engine = self._engine
        return {
            "the world size": dist.get_world_size(),
            "the ZeRO stage": int(engine.zero_optimization_stage()),
            "gradient_accumulation_steps": engine.gradient_accumulation_steps(),
            "the optimizer class": type(engine.optimizer).__name__,
            "the scheduler class": type(engine.lr_scheduler).__name__,
            "the size of the partitions": [
                partition.numel()
                for partition in _deepspeed_compat.master_weights(engine.optimizer)
            ],
        }

    def _check_matches(self, state: dict[str, Any], weights: dict[str, torch.Tensor]) -> None:
        """Raise ``ValueError`` if a state was saved with other settings or parameters."""
        for name, now in self._settings().items():
            before = state["settings"][name]
            if before != now:
                raise ValueError(
                    f"{name} of a DeepSpeed engine cannot change, but it was {before} and is now "
                    f"{now}"
                )

        saved = {(name, tensor.shape) for name, tensor in state["weights"].items()}
        live = {(name, tensor.shape) for name, tensor in weights.items()}
        if saved != live:
            name, _ = min(saved ^ live)
            raise ValueError(f"the parameter {name} is missing, is new, or has another shape")

    def _check_supported(self) -> None:
        if feature := self._unsupported_feature():
            raise UsageError(
                f"State cannot save a DeepSpeed engine with {feature}",
                hint=(
                    "change the configuration, or use the engine's save_checkpoint() and "
                    "load_checkpoint() instead of State; an engine that is not trained need not "
                    "be declared"
                ),
            )
        if problem := _deepspeed_compat.probe(self._engine):
            raise UsageError(
                f"State cannot save an engine of DeepSpeed {sys.modules['deepspeed'].__version__} "
                f"({problem})",
                hint=(
                    "upgrade reknit, or install the version of DeepSpeed that "
                    "docs/how-to/deepspeed.md names"
                ),
            )

    def _unsupported_feature(self) -> str | None:
        """Return the name of a feature of the engine that ``State`` cannot save, if any."""
        engine = self._engine
        offloads = engine.zero_offload_optimizer(), engine.zero_offload_param()
        offload_devices = [offload.device for offload in offloads if offload is not None]
        has_known_optimizer = _deepspeed_compat.is_known_optimizer(engine.optimizer)
        features = {
            "ZeRO stage 0": not engine.zero_optimization(),
            f"the optimizer {type(engine.optimizer).__name__}": not has_known_optimizer,
            "offloading to NVMe": "nvme" in offload_devices,
            "elastic_checkpoint": engine.zero_elastic_checkpoint(),
            "curriculum learning": engine.curriculum_learning_enabled(),
            "random layerwise token dropping": engine.random_ltd_enabled(),
        }
        for name, is_used in features.items():
            if is_used:
                return name
        return None


class _SavedWithEngine:
    """Stands in for the model or the optimizer of a declared engine, which saves their state."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, _: dict[str, Any]) -> None:
        pass


def _is_managed_module(item: object) -> bool:
    if not isinstance(item, nn.Module):
        return False
    contains_engine = any(map(is_engine, item.modules()))
    return contains_engine or any(map(_deepspeed_compat.is_partitioned, item.parameters()))


def _optimizer_class() -> Any:
    return class_if_imported("deepspeed.runtime.base_optimizer", "DeepSpeedOptimizer")
