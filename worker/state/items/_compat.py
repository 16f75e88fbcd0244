"""The private APIs of Accelerate, DeepSpeed, litdata and torchdata, none of which is imported.

Check :func:`is_known_optimizer` and then :func:`probe` before accessing an engine. An ``optimizer``
here is DeepSpeed's wrapper of a torch optimizer. It updates the *master weights*, which are flat
fp32 copies that are partitioned among the ranks.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from reknit._utils.errors import UsageError
from reknit._utils.imports import class_if_imported

_UNSPECIFIED_PROCESSES = -1  # Accelerate's value if a configuration file omits `num_processes`.


def prepared_loaders(accelerator: Any) -> list[Any]:
    """Return the loaders that an ``Accelerator`` has prepared, in that order."""
    return _prepared(accelerator, "_dataloaders")


def prepared_schedulers(accelerator: Any) -> list[Any]:
    """Return the learning rate schedulers that an ``Accelerator`` has prepared."""
    return _prepared(accelerator, "_schedulers")


def _prepared(accelerator: Any, name: str) -> list[Any]:
    objects = getattr(accelerator, name, None)
    if not isinstance(objects, list):
        raise UsageError(
            "State cannot save an Accelerator with this version of Accelerate, because it has no "
            f"list {name}",
            hint="upgrade reknit, or install an earlier version of Accelerate",
        )
    return objects


def launch_arguments(launch: Any, path: str) -> tuple[Any, Any]:
    """Return the arguments of ``accelerate launch`` for a configuration file, and its contents."""
    for name in ("launch_command_parser", "load_config_from_file", "_validate_launch_command"):
        if not hasattr(launch, name):
            raise UsageError(
                f"this version of Accelerate has no {name}; upgrade reknit, or downgrade Accelerate"
            )

    # The parser requires the name of a script, which is never opened.
    args = launch.launch_command_parser().parse_args([f"--config_file={path}", "script"])
    if getattr(launch.load_config_from_file(path), "num_processes", None) == _UNSPECIFIED_PROCESSES:
        # Accelerate requires a number, and divides the CPU threads by it.
        args.num_processes = os.cpu_count()

    args, config, has_mixed_precision = launch._validate_launch_command(args)
    if args.use_deepspeed:
        # Accelerate uses this list to detect conflicts with a separate DeepSpeed configuration
        # file.
        fields = list(config.deepspeed_config)
        if has_mixed_precision:
            fields.append("mixed_precision")
        args.deepspeed_fields_from_accelerate_config = ",".join(fields)
    return args, config


def is_unstarted_loader(item: object) -> bool:
    """Return whether an object is a ``StatefulDataLoader`` that has no iterator yet."""
    return isinstance(item, _loader_class()) and getattr(item, "_iterator", True) is None


def pending_state(loader: Any) -> dict[str, Any]:
    """Return the state from which a loader will start, without creating its iterator."""
    return loader.next_iter_state or {}


def set_pending_state(loader: Any, state: dict[str, Any]) -> None:
    """Restore the result of :func:`pending_state`, which may be empty.

    The state has the format of ``StatefulDataLoader`` itself. A subclass's ``load_state_dict()``
    may expect a different format, so it is bypassed.
    """
    _loader_class().load_state_dict(loader, state)


def _loader_class() -> Any:
    return class_if_imported("torchdata.stateful_dataloader", "StatefulDataLoader")


def can_clear_loaded_position(loader: object) -> bool:
    """Return whether a ``StreamingDataLoader`` of litdata has the flag for a loaded position."""
    return isinstance(vars(loader).get("restore"), bool)


def clear_loaded_position(loader: Any) -> None:
    """Make a loader of litdata start its next epoch with the first batch, if it has the flag."""
    if can_clear_loaded_position(loader):
        loader.restore = False


class _Optimizer(NamedTuple):
    masters: str  # The attribute with this rank's partitions of the master weights.
    keys: tuple[str, ...]  # The entries of the state dict that hold tensors.
    has_gradients: Callable[[Any], bool]


_FLAT_KEYS = ("base_optimizer_state", "single_partition_of_fp32_groups")
_OPTIMIZERS = {
    # ZeRO stages 1 and 2. An optimizer step resets `micro_step_id` to -1.
    "DeepSpeedZeroOptimizer": _Optimizer(
        "single_partition_of_fp32_groups",
        _FLAT_KEYS,
        lambda optimizer: optimizer.micro_step_id >= 0,
    ),
    # This class keeps a list for each parameter group, with a flag for each parameter.
    "BF16_Optimizer": _Optimizer(
        "fp32_groups_flat_partition",
        _FLAT_KEYS,
        lambda optimizer: any(map(any, optimizer.fp32_groups_has_gradients)),
    ),
    # Here an optimizer step resets `micro_step_id` to 0. The flag marks a recent backward pass.
    "DeepSpeedZeroOptimizer_Stage3": _Optimizer(
        "fp32_partitioned_groups_flat",
        ("optimizer_state_dict", "fp32_flat_groups"),
        lambda optimizer: optimizer.micro_step_id > 0 or optimizer._epilogue_ran_this_backward,
    ),
}
# The attributes of a dynamic loss scaler that change during training.
_SCALER_FIELDS = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")


def is_known_optimizer(optimizer: object) -> bool:
    """Return whether this module can access an optimizer.

    Subclasses, such as ZenFlow's, are rejected, because their additional state would not be saved.
    """
    return type(optimizer).__name__ in _OPTIMIZERS


def probe(engine: Any) -> str | None:
    """Return the first private API that an engine with a known optimizer lacks, if any."""
    try:
        master_weights(engine.optimizer)
        has_gradients(engine)
        forced_boundary(engine)
        read_optimizer(engine.optimizer)
    except (AttributeError, KeyError) as error:
        return f"{type(error).__name__}: {error}"

    is_stage_3 = engine.zero_optimization_stage() == 3
    if is_stage_3 and not all(map(is_partitioned, engine.module.parameters())):
        return "a parameter has no ds_tensor"
    return None


def is_partitioned(parameter: torch.Tensor) -> bool:
    """Return whether ZeRO stage 3 manages a parameter."""
    return getattr(parameter, "ds_tensor", None) is not None


def local_weights(parameter: Any) -> torch.Tensor:
    """Return this rank's partition of a parameter in ZeRO stage 3, or else the whole parameter."""
    weights: torch.Tensor = parameter.ds_tensor if is_partitioned(parameter) else parameter
    return weights.detach()


def master_weights(optimizer: Any) -> list[torch.Tensor]:
    """Return this rank's partitions of the weights that the optimizer updates."""
    return [partition.detach() for partition in getattr(optimizer, _kind(optimizer).masters)]


def has_gradients(engine: Any) -> bool:
    """Return whether an engine holds gradients that no optimizer step has consumed yet."""
    # While the engine postpones the reduction, the optimizer has not seen the gradients yet.
    is_deferred = getattr(engine, "_inside_coalesce_grad_reduction", False)
    return bool(_kind(engine.optimizer).has_gradients(engine.optimizer) or is_deferred)


def forced_boundary(engine: Any) -> bool | None:
    """Return the last argument of ``set_gradient_accumulation_boundary()``, if it was called."""
    boundary: bool | None = engine._is_gradient_accumulation_boundary
    return boundary


def read_optimizer(optimizer: Any) -> dict[str, Any]:
    """Return the parts of an optimizer's state that change during training."""
    state = optimizer.state_dict()
    partitions = {key: state[key] for key in _kind(optimizer).keys}
    saved = {"partitions": partitions, "loss_scaler": {}, "autocast_scaler": {}}

    scaler = state.get("loss_scaler")
    if scaler is not None and scaler.dynamic:
        saved["loss_scaler"] = {name: getattr(scaler, name) for name in _SCALER_FIELDS}
    if optimizer.torch_autocast_gradscaler is not None:
        saved["autocast_scaler"] = optimizer.torch_autocast_gradscaler.state_dict()
    return saved


def load_optimizer(optimizer: Any, saved: dict[str, Any]) -> None:
    """Restore the result of :func:`read_optimizer` with the same world size."""
    # The live state supplies the constant entries that were not saved, and the loss scaler object.
    state = optimizer.state_dict() | saved["partitions"]
    for name, value in saved["loss_scaler"].items():
        setattr(state["loss_scaler"], name, value)
    if saved["autocast_scaler"]:
        optimizer.torch_autocast_gradscaler.load_state_dict(saved["autocast_scaler"])
    optimizer.optimizer.state.clear()  # Otherwise the moments would be on the device twice.
    # The method expects the states of all ranks, but reads only this rank's.
    ranks = torch.distributed.get_world_size(optimizer.dp_process_group)
    optimizer.load_state_dict([state] * ranks, load_from_fp32_weights=True)


def _kind(optimizer: object) -> _Optimizer:
    return _OPTIMIZERS[type(optimizer).__name__]


def is_inside_stream(state: Any) -> bool:
    """Return whether the state of a ``StatefulDataLoader`` is between two batches of an epoch."""
    if not isinstance(state, dict) or state.get("_iterator_finished", True):
        return False
    if "_snapshot" in state:  # The loader has workers.
        return bool(state["_snapshot"]["_snapshot_step"] or state["_steps_since_snapshot"])
    return bool(state["_num_yielded"])
