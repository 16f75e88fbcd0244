"""Replaces or rejects the standard Trainer classes of transformers and Lightning in ring mode.

A ring worker has no process group, so a standard Trainer would train a separate model in each worker. With ``--ring``,
a standard Trainer is converted to reknit's ring-mode Trainer when training starts. Without ``--ring``, it raises an
error. The hooks wrap the libraries' training methods, so they also apply to a Trainer that ``LightningCLI`` or an
installed package creates.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
import os
from collections.abc import Callable
from types import ModuleType
from typing import Any

import wrapt

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.runtime.errors import UnsupportedInRingMode
from reknit.worker.process import current_session, device_lease, mode

# Each entry has the module that defines `Trainer`, its training method, and the module and name of the ring Trainer.
_TRAINERS = (
    ("transformers.trainer", "train", "reknit.transformers", "RingTraining"),
    ("lightning.pytorch.trainer.trainer", "fit", "reknit.lightning", "Trainer"),
)
# Each entry has a module, a training method that has no ring equivalent, and a hint.
_UNSUPPORTED = (
    ("pytorch_lightning", "Trainer.fit", "import lightning.pytorch instead of pytorch_lightning"),
    ("lightning.fabric", "Fabric.backward", ""),
    ("lightning_fabric", "Fabric.backward", ""),
    ("accelerate", "Accelerator.backward", ""),
    ("keras", "Model.fit", ""),
    ("keras", "Model.train_on_batch", ""),
)


@dataclasses.dataclass
class _State:
    enabled: bool = False  # `--ring` was given.
    substituted: bool = False  # A plain Trainer has become a ring Trainer.


_state = _State()


def install() -> None:
    """Patch the Trainers of transformers and Lightning to train in ring mode. Call this before the script starts."""
    _state.enabled = True
    _register_hooks()


def select_ring(reason: str) -> None:
    """Select ring mode for a Trainer. Without ``--ring``, the libraries' own Trainers then raise an error.

    Args:
        reason: What the script did, for messages.
    """
    if os.environ.get(WORKER):
        device_lease.hide_other_gpus_late(from_env(WORKER, WorkerContext).device)
    mode.select_ring(reason)
    if os.environ.get(WORKER):
        _register_hooks()


def substituted() -> bool:
    """Return whether ``--ring`` has replaced the script's Trainer with reknit's ring-mode Trainer."""
    return _state.substituted


@functools.cache
def _register_hooks() -> None:
    """Register the import hooks that patch training libraries. A hook runs at once if its library is loaded."""
    for module, method, ring_module, ring_class in _TRAINERS:
        wrapt.register_post_import_hook(functools.partial(_wrap_trainer, method, ring_module, ring_class), module)
    for module, path, hint in _UNSUPPORTED:
        wrapt.register_post_import_hook(functools.partial(_reject, path, hint), module)


def _in_session() -> bool:
    """Return whether the script has called ``reknit.join()`` or is processing an item from the shard queue."""
    session = current_session.current()
    return session is not None and (session.has_ring or session.open_leases > 0)


def _separate_models(call: str, hint: str) -> UnsupportedInRingMode:
    return UnsupportedInRingMode(f"{call} would train a separate model in each worker in ring mode", hint=hint)


def _wrap_trainer(method: str, ring_module: str, ring_class: str, module: ModuleType) -> None:
    original = getattr(module.Trainer, method)

    @functools.wraps(original)
    def train(trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _in_session():
            return original(trainer, *args, **kwargs)
        if not _state.enabled:
            raise _separate_models(f"{module.__name__}.Trainer.{method}", f"use the Trainer from {ring_module}")
        ring_trainer, cls = getattr(importlib.import_module(ring_module), ring_class), type(trainer)
        if not issubclass(cls, ring_trainer):
            _state.substituted = True
            if cls is module.Trainer:
                trainer.__class__ = ring_trainer
            else:  # The overrides of a subclass take precedence over the ring Trainer's methods.
                trainer.__class__ = type(cls.__name__, (cls, ring_trainer), {"__module__": cls.__module__})
        return getattr(ring_trainer, method)(trainer, *args, **kwargs)

    setattr(module.Trainer, method, train)


def _reject(path: str, hint: str, module: ModuleType) -> None:
    def wrapper(original: Callable[..., Any], _instance: Any, args: Any, kwargs: Any) -> Any:
        if _in_session():
            return original(*args, **kwargs)
        raise _separate_models(f"{module.__name__}.{path}", hint)

    wrapt.wrap_function_wrapper(module, path, wrapper)
