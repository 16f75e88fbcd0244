"""Saves accelerators and engines, without importing Accelerate or DeepSpeed."""

from __future__ import annotations

import sys
import types
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from reknit._utils.errors import OWN_RESUME_HINT, UsageError
from reknit._utils.imports import class_if_imported

from . import _compat, modules

_COUNTERS = ("global_steps", "global_samples", "micro_steps", "skipped_steps")
_SAVED_WITH_ENGINE = types.SimpleNamespace(state_dict=dict, load_state_dict=dict)


def is_accelerator(item: object) -> bool:
    """Return whether an object is an ``accelerate.Accelerator``."""
    return isinstance(item, class_if_imported("accelerate.accelerator", "Accelerator"))


def is_prepared_optimizer(item: object) -> bool:
    """Return whether an object is an optimizer that an ``Accelerator`` has wrapped."""
    return isinstance(item, class_if_imported("accelerate.optimizer", "AcceleratedOptimizer"))


def unwrap_optimizer(item: Any) -> Any:
    """Return the optimizer inside Accelerate's wrappers. Any other object is returned as it is."""
    while is_prepared_optimizer(item):
        item = item.optimizer
    return item


def read_accelerator(accelerator: Any) -> dict[str, Any]:
    """Return the accumulation counter, the gradient scaler, and how each loader shuffles."""
    loaders = []
    for loader in _compat.prepared_loaders(accelerator):
        generator = getattr(loader, "synchronized_generator", None)
        loaders.append((getattr(loader, "iteration", 0), generator and generator.get_state()))
    return {
        "step": accelerator.step,
        "accumulation_steps": accelerator.gradient_accumulation_steps,
        "scaler": accelerator.scaler and accelerator.scaler.state_dict(),
        "loaders": loaders,
    }


def load_accelerator(accelerator: Any, state: dict[str, Any]) -> None:
    """Restore an accelerator that was read at the end of an accumulation."""
    # `step` counts micro-batches, and Accelerate synchronizes at each multiple of the accumulation
    # length. That length may change with the world size, so `step` is scaled to remain a multiple.
    length = accelerator.gradient_accumulation_steps
    accelerator.step = state["step"] * length // state["accumulation_steps"]
    if accelerator.scaler and state["scaler"]:  # The state of a disabled scaler is empty.
        accelerator.scaler.load_state_dict(state["scaler"])
    # The lengths may differ: a loader that the script prepares inside its loop does not exist yet.
    # Such a loader starts from epoch 0 each time, so it needs no saved state.
    loaders = _compat.prepared_loaders(accelerator)
    for loader, (epoch, saved) in zip(loaders, state["loaders"], strict=False):
        loader.iteration = epoch  # Accelerate passes this to the sampler's `set_epoch()`.
        if saved is not None and getattr(loader, "synchronized_generator", None):
            loader.synchronized_generator.set_state(saved)


def is_engine(item: object) -> bool:
    """Return whether an object is a ``DeepSpeedEngine``."""
    return isinstance(item, class_if_imported("deepspeed.runtime.engine", "DeepSpeedEngine"))


def stand_in(item: Any, declared: Iterable[Any]) -> Any:
    """Return the object to save for an item, which differs only for an engine and its parts."""
    if is_engine(item):
        return EngineState(item)
    for engine in filter(is_engine, declared):
        parts = engine.module, engine.optimizer, getattr(engine, "basic_optimizer", None)
        if item is not None and any(unwrap_optimizer(item) is part for part in parts):
            return _SAVED_WITH_ENGINE
    return item


def reject_part_of_engine(name: str, item: object) -> None:
    """Raise ``UsageError`` if a result of :func:`stand_in` can only be saved with its engine."""
    if "deepspeed" not in sys.modules:
        return
    if isinstance(item, nn.Module):
        is_part = any(map(is_engine, item.modules())) or any(
            map(_compat.is_partitioned, item.parameters())
        )
    else:
        kind = class_if_imported("deepspeed.runtime.base_optimizer", "DeepSpeedOptimizer")
        is_part = isinstance(unwrap_optimizer(item), kind)
    if is_part:
        raise UsageError(
            f"State cannot save {name}, because DeepSpeed manages its state",
            hint=f"replace {name} with the engine that deepspeed.initialize() returns, as in "
            "State(engine=engine); the engine includes the model, the optimizer and the scheduler",
        )


class EngineState:
    """This rank's share of an engine. An unsupported one is rejected when it is saved or loaded.

    The engine's own ``state_dict()`` omits the optimizer and the counters, and in ZeRO stage 3 also
    the weights.
    """

    def __init__(self, engine: Any) -> None:
        self._engine = engine

    def parameters(self) -> list[torch.Tensor]:
        """Return the weights and the master weights that this rank owns, without gathering them."""
        if self._unsupported_feature():
            return []
        return [
            *self._weights().values(),
            *_compat.master_weights(self._engine.optimizer),
        ]

    def optimizer_state(self) -> Any:
        """Return the optimizer's state for each partition of the master weights."""
        if self._unsupported_feature():
            return {}
        return self._engine.optimizer.optimizer.state

    def is_accumulating(self) -> bool:
        """Return whether DeepSpeed holds accumulated gradients, which :meth:`state_dict` omits."""
        try:
            return _compat.has_gradients(self._engine)
        except (AttributeError, KeyError):
            # This method runs often, so the full check is only used to explain a failure.
            self._check_supported()
            raise

    def state_dict(self) -> dict[str, Any]:
        """Return the state at the end of an accumulation, without communication."""
        self._check_supported()
        engine = self._engine
        entries = engine.module.state_dict(keep_vars=True).items()
        return {
            "settings": self._settings(),
            # Below stage 3, the weights are equal on all ranks. They must precede the tensors that
            # differ by rank, so that a snapshot can deduplicate them.
            "weights": self._weights(),
            "module": {key: value for key, value in entries if not isinstance(value, nn.Parameter)},
            "extras": modules.read_extras(engine.module, gradients=False),
            "optimizer": _compat.read_optimizer(engine.optimizer),
            "scheduler": None if engine.lr_scheduler is None else engine.lr_scheduler.state_dict(),
            "counters": {name: getattr(engine, name) for name in _COUNTERS},
            "boundary": _compat.forced_boundary(engine),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the engine in place. In ZeRO stage 3, this is collective."""
        self._check_supported()
        engine = self._engine
        weights = self._weights()
        self._check_matches(state, weights)

        is_partitioned = engine.zero_optimization_partition_weights()
        if is_partitioned:  # Release the gathered weights, which become stale.
            engine.optimizer.checkpoint_event_prologue()
        # Loading the optimizer may overwrite the weights, so the saved weights are copied last.
        _compat.load_optimizer(engine.optimizer, state["optimizer"])
        for name, tensor in weights.items():
            tensor.copy_(state["weights"][name])
        if is_partitioned:  # All-gather the parameters that DeepSpeed keeps unpartitioned.
            engine.optimizer.checkpoint_event_epilogue()

        modules.load_buffers(engine.module, state["extras"], lambda saved, _: saved, transient=True)
        engine.module.load_state_dict(state["module"], strict=False)  # It omits the parameters.
        modules.load_flags(engine.module, state["extras"])
        if state["scheduler"] is not None:
            engine.lr_scheduler.load_state_dict(state["scheduler"])
        for name, value in state["counters"].items():
            setattr(engine, name, value)
        if state["boundary"] is not None:
            engine.set_gradient_accumulation_boundary(state["boundary"])

    def _weights(self) -> dict[str, torch.Tensor]:
        return {
            name: _compat.local_weights(parameter)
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
                partition.numel() for partition in _compat.master_weights(engine.optimizer)
            ],
        }

    def _check_matches(self, state: dict[str, Any], weights: dict[str, torch.Tensor]) -> None:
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
                    f"change the configuration, or {OWN_RESUME_HINT}; an engine that is not "
                    "trained need not be declared"
                ),
            )
        if problem := _compat.probe(self._engine):
            raise UsageError(
                f"State cannot save an engine of DeepSpeed {sys.modules['deepspeed'].__version__} "
                f"({problem})",
                hint=(
                    "upgrade reknit, or install the version of DeepSpeed that "
                    "docs/how-to/frameworks.md names"
                ),
            )

    def _unsupported_feature(self) -> str | None:
        engine = self._engine
        optimizer = engine.optimizer
        offloads = engine.zero_offload_optimizer(), engine.zero_offload_param()
        features = {
            "ZeRO stage 0": not engine.zero_optimization(),
            f"the optimizer {type(optimizer).__name__}": not _compat.is_known_optimizer(optimizer),
            "offloading to NVMe": any(offload and offload.device == "nvme" for offload in offloads),
            "elastic_checkpoint": engine.zero_elastic_checkpoint(),
            "curriculum learning": engine.curriculum_learning_enabled(),
            "random layerwise token dropping": engine.random_ltd_enabled(),
        }
        return next(filter(features.get, features), None)
