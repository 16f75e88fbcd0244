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
from reknit.worker.training import current_session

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
_VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"


@dataclasses.dataclass
class _State:
    enabled: bool = False  # `--ring` was given.
    substituted: bool = False  # A plain Trainer has become a ring Trainer.


_state = _State()


def install() -> None:
    """Patch the Trainers of transformers and Lightning to train in ring mode. Call this before the script starts."""
    _state.enabled = True
    _register_hooks()


def reject_plain_trainers() -> None:
    """Make unmodified library Trainers raise an error if they train in ring mode without ``--ring``."""
    if os.environ.get(WORKER):
        _register_hooks()


def substituted() -> bool:
    """Return whether ``--ring`` has replaced the script's Trainer with reknit's ring-mode Trainer."""
    return _state.substituted


def gpu_of_worker(worker: str, visible: str, count: int) -> str:
    """Return the value of ``CUDA_VISIBLE_DEVICES`` that selects a worker's GPU.

    Args:
        worker: The worker's ID, which ends with its index on the node.
        visible: The current value of ``CUDA_VISIBLE_DEVICES``, or an empty string if it is not set.
        count: The number of visible GPUs.
    """
    index = int(worker.rpartition("-")[2]) % count
    return visible.split(",")[index].strip() if visible else str(index)


@functools.cache
def _register_hooks() -> None:
    """Register the import hooks that patch training libraries. A hook runs at once if its library is loaded."""
    wrapt.register_post_import_hook(_select_gpu, "torch")
    for module, method, ring_module, ring_class in _TRAINERS:
        wrapt.register_post_import_hook(functools.partial(_wrap_trainer, method, ring_module, ring_class), module)
    for module, path, hint in _UNSUPPORTED:
        wrapt.register_post_import_hook(functools.partial(_reject, path, hint), module)


def _select_gpu(torch: ModuleType) -> None:
    """Restrict this worker to one GPU, because a Trainer uses either the first visible GPU or all of them."""
    if not os.environ.get(WORKER) or torch.cuda.is_initialized():
        return
    count = torch.cuda.device_count()  # This call queries NVML and does not initialize CUDA.
    if count > 1:
        worker = from_env(WORKER, WorkerContext).worker
        os.environ[_VISIBLE_DEVICES] = gpu_of_worker(worker, os.environ.get(_VISIBLE_DEVICES, ""), count)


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
