"""Private APIs of DeepSpeed that reknit uses. Importing this module does not import DeepSpeed.

DeepSpeed documents neither the attributes of its optimizers nor the keys of their state dicts.
Check :func:`is_known_optimizer` and then :func:`probe` before accessing an engine or its optimizer.
Otherwise, an unsupported class or version raises ``AttributeError`` or ``KeyError``.

An ``optimizer`` here is DeepSpeed's wrapper, whose attribute ``optimizer`` is the torch optimizer.
It updates the *master weights*, which are flat fp32 copies that are partitioned among the ranks.
"""

# ruff: noqa: SLF001

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch


class _Optimizer(NamedTuple):
    """What differs between DeepSpeed's optimizer classes.

    Attributes:
        masters: The attribute with this rank's partitions of the master weights.
        keys: The entries of the state dict that hold tensors.
        has_gradients: Whether a backward pass has run since the last optimizer step.
    """

    masters: str
    keys: tuple[str, ...]
    has_gradients: Callable[[Any], bool]


_FLAT_KEYS = ("base_optimizer_state", "single_partition_of_fp32_groups")
# The keys are class names, so that DeepSpeed need not be imported.
_OPTIMIZERS = {
    # ZeRO stages 1 and 2. An optimizer step resets `micro_step_id` to -1.
    "DeepSpeedZeroOptimizer": _Optimizer(
        masters="single_partition_of_fp32_groups",
        keys=_FLAT_KEYS,
        has_gradients=lambda optimizer: optimizer.micro_step_id >= 0,
    ),
    # This class keeps a list for each parameter group, with a flag for each parameter.
    "BF16_Optimizer": _Optimizer(
        masters="fp32_groups_flat_partition",
        keys=_FLAT_KEYS,
        has_gradients=lambda optimizer: any(map(any, optimizer.fp32_groups_has_gradients)),
    ),
    # Here an optimizer step resets `micro_step_id` to 0. The flag marks a recent backward pass.
    "DeepSpeedZeroOptimizer_Stage3": _Optimizer(
        masters="fp32_partitioned_groups_flat",
        keys=("optimizer_state_dict", "fp32_flat_groups"),
        has_gradients=lambda optimizer: (
            optimizer.micro_step_id > 0 or optimizer._epilogue_ran_this_backward
        ),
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
    """Return the parts of an optimizer's state that change during training.

    The result has no objects that need pickle, and its tensors are not copies. Checkpoints store
    its keys. The entry of a scaler is empty if the optimizer has none, or if its scale is constant.
    """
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
    """Restore the result of :func:`read_optimizer` with the same world size.

    Its tensors may be on the CPU.
    """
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
