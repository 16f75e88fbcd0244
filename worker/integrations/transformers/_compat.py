"""Private APIs of transformers and TRL that reknit uses."""

# ruff: noqa: SLF001

from __future__ import annotations

import functools
import importlib
import inspect
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import accelerate
import transformers
from packaging.version import Version

from reknit._utils.errors import UsageError
from reknit.worker.integrations.wrapping import wrapped

# These are the bounds of the extra `transformers`, which a training tool's environment may ignore.
_OLDEST_VERSIONS = ((transformers, "5.5"), (accelerate, "1.11"))
_SIGNATURES = {
    "_run_epoch": {
        "epoch",
        "train_dataloader",
        "num_update_steps_per_epoch",
        "start_time",
        "resume_from_checkpoint",
        "epochs_trained",
        "steps_trained_in_current_epoch",
    },
    "_finalize_training": {"start_time"},
    "set_initial_training_values": {"args", "dataloader"},
    "get_tp_size": {"self"},
    "get_cp_size": {"self"},
    "get_sp_size": {"self"},
}
_LOSS_ATTRIBUTES = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged")
# Older versions lack these.
_START_ATTRIBUTES = ("_initial_global_step", "_initial_num_input_tokens_seen")
_TRL_ATTRIBUTES = ("_metrics", "_total_train_tokens")
_TRL_ENTROPY_ATTRIBUTES = ("entropy_coef", "_last_world_entropy")
_TRL_BUFFER_PREFIX = "_buffered_"
_TRL_BUFFER_POSITIONS = ("_step", "_buffer_step")
_TRL_BUFFERING_TRAINERS = {"GRPOTrainer", "RLOOTrainer"}


class Epoch(NamedTuple):
    """The arguments of ``Trainer._run_epoch`` that determine where an epoch starts."""

    epoch: int
    train_dataloader: Any
    num_update_steps_per_epoch: int
    start_time: float
    resume_from_checkpoint: str | None
    epochs_trained: int  # The epoch to which the checkpoint and the next field apply.
    steps_trained_in_current_epoch: int  # In batches.


def check_versions() -> None:
    """Raise ``UsageError`` if transformers or Accelerate is older than the tested releases."""
    for package, oldest in _OLDEST_VERSIONS:
        if Version(package.__version__).release < Version(oldest).release:
            raise UsageError(
                f"reknit needs {package.__name__} {oldest} or later to attach a Trainer, but "
                f"{package.__version__} is installed",
                hint=f"run `pip install '{package.__name__}>={oldest}'`; if you use a training "
                "tool, add its package to that command, so that pip respects its limits",
            )


def probe_methods() -> None:
    """Raise ``UsageError`` unless the ``Trainer`` has the methods that reknit wraps or calls."""
    for name, parameters in _SIGNATURES.items():
        method = getattr(transformers.Trainer, name, None)
        if method is None or not parameters <= inspect.signature(method).parameters.keys():
            raise _unsupported(f"Trainer.{name} is missing or has other parameters")
    if not hasattr(importlib.import_module("transformers.trainer"), "rotate_checkpoints"):
        raise _unsupported("the Trainer does not use rotate_checkpoints")


def probe_attributes(trainer: Any) -> None:
    """Raise ``UsageError`` unless a started ``Trainer`` has the attributes that reknit saves."""
    missing = [name for name in _LOSS_ATTRIBUTES if not hasattr(trainer, name)]
    if missing:
        raise _unsupported(f"the {type(trainer).__name__} has no {', '.join(missing)}")


def probe_generation_buffers(trainer: Any) -> None:
    """Raise ``UsageError`` if a TRL trainer buffers its completions in unknown attributes."""
    buffers = generation_buffers(trainer)
    has_position = any(name in buffers for name in _TRL_BUFFER_POSITIONS)
    is_buffering = bool(_trl_classes(trainer) & _TRL_BUFFERING_TRAINERS)
    if is_buffering and not has_position:
        raise UsageError(
            "reknit.transformers does not support this version of TRL: the "
            f"{type(trainer).__name__} lacks the attributes {_TRL_BUFFER_PREFIX}* or its position "
            "in them, so a resume would lose generated completions",
            hint="upgrade reknit, or install an earlier version of TRL",
        )


def wrap_epoch(trainer: Any, wrapper: Callable[[Epoch, Callable[[Epoch], object]], None]) -> None:
    """Make the Trainer run each epoch as ``wrapper(arguments, original)``."""
    original = trainer._run_epoch

    def run_epoch(*args: Any, **kwargs: Any) -> None:
        arguments = _by_name("_run_epoch", args, kwargs)

        def run_original(epoch: Epoch) -> object:
            return original(**(arguments | epoch._asdict()))

        requested = Epoch._make(arguments[name] for name in Epoch._fields)
        wrapper(requested, run_original)

    trainer._run_epoch = run_epoch


def before_finalizing(trainer: Any, hook: Callable[[float], float]) -> None:
    """Call ``hook`` after the last epoch, before the best model is loaded.

    The hook receives the start time of training, and returns its replacement.
    """
    original = trainer._finalize_training

    @functools.wraps(original)
    def finalize_training(*args: Any, **kwargs: Any) -> Any:
        arguments = _by_name("_finalize_training", args, kwargs)
        arguments["start_time"] = hook(arguments["start_time"])
        return original(**arguments)

    trainer._finalize_training = finalize_training


def wrapped_rotation(wrapper: Callable[..., None]) -> AbstractContextManager[None]:
    """Make Trainers delete old checkpoints with ``wrapper(original, ...)`` in this context.

    No method does this, and a changed ``save_total_limit`` would be saved in the checkpoints.
    """
    return wrapped(importlib.import_module("transformers.trainer"), "rotate_checkpoints", wrapper)


def running_sums(trainer: Any) -> dict[str, Any]:
    """Return the sums from which the Trainer computes its logs and its final ``train_loss``."""
    sums = {name: getattr(trainer, name) for name in _LOSS_ATTRIBUTES}
    sums |= _existing(trainer, _START_ATTRIBUTES)
    if _is_trl(trainer):
        sums |= _existing(trainer, _TRL_ATTRIBUTES)
        if getattr(trainer, "use_adaptive_entropy", False):
            sums |= _existing(trainer, _TRL_ENTROPY_ATTRIBUTES)
        if "_metrics" in sums:
            sums["_metrics"] = {mode: dict(values) for mode, values in sums["_metrics"].items()}
    return sums


def set_running_sums(trainer: Any, sums: dict[str, Any]) -> None:
    """Restore the result of :func:`running_sums`."""
    for name, value in sums.items():
        if name == "_tr_loss":
            trainer._tr_loss.copy_(value)
        elif name == "_metrics":
            for mode, values in value.items():
                trainer._metrics[mode].clear()
                trainer._metrics[mode].update(values)
        else:
            setattr(trainer, name, value)


def generation_buffers(trainer: Any) -> dict[str, Any]:
    """Return the attributes that hold a TRL trainer's completions and its position in them."""
    names = [name for name in vars(trainer) if name.startswith(_TRL_BUFFER_PREFIX)]
    if not names or not _is_trl(trainer):
        return {}
    return _existing(trainer, (*names, *_TRL_BUFFER_POSITIONS))


def _existing(trainer: Any, names: tuple[str, ...]) -> dict[str, Any]:
    return {name: getattr(trainer, name) for name in names if hasattr(trainer, name)}


def _is_trl(trainer: Any) -> bool:
    return bool(_trl_classes(trainer))


def _trl_classes(trainer: Any) -> set[str]:
    return {
        base.__name__
        for base in type(trainer).__mro__
        if base.__module__.partition(".")[0] == "trl"
    }


def _by_name(method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Name the positional arguments of a call.

    An override may accept only ``*args`` and ``**kwargs``.
    """
    signature = inspect.signature(getattr(transformers.Trainer, method))
    names = list(signature.parameters)[1:]  # The first parameter is `self`.
    return dict(zip(names, args, strict=False)) | kwargs


def _unsupported(reason: str) -> UsageError:
    return UsageError(
        f"reknit.transformers does not support transformers {transformers.__version__}: {reason}",
        hint=(
            "upgrade reknit, or install a version that it supports with `pip install "
            "'reknit[transformers]'`"
        ),
    )
