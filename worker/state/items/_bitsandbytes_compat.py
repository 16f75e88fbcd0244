"""The undocumented parts of bitsandbytes, which is not imported. :func:`probe` checks a layer."""

# ruff: noqa: SLF001

from __future__ import annotations

import sys
from typing import Any, NamedTuple

import torch
from torch import nn

from reknit._compat.torch_internals import own_modules, own_parameters
from reknit._utils.errors import UsageError
from reknit._utils.imports import class_if_imported
from reknit.worker.device.streams import wait_for_device

REPACKING_FLAG = "support_avx512bf16_for_cpu"
_PAGED_KEYS = ("state1", "state2")


class Weight(NamedTuple):
    """A quantized weight of a layer. ``format`` describes all that is not in its tensors."""

    name: str
    packed: torch.Tensor
    scales: dict[str, torch.Tensor]
    format: str


def _functional() -> Any:
    return sys.modules["bitsandbytes.functional"]


def _is_layer(layer: nn.Module, name: str) -> bool:
    return isinstance(layer, class_if_imported("bitsandbytes.nn", name))


def probe(layer: nn.Module) -> None:
    """Raise ``UsageError`` if bitsandbytes can repack a layer in a way that is not known here."""
    functional = _functional()
    if _is_layer(layer, "Linear4bit") and hasattr(functional, "_convert_weight_packed_for_cpu"):
        can_undo = hasattr(functional, "_convert_weight_packed_for_cpu_inverse")
        if not (can_undo and hasattr(layer, REPACKING_FLAG)):
            raise _unknown_version(f"{REPACKING_FLAG} or _convert_weight_packed_for_cpu_inverse")


def _unknown_version(missing: str) -> UsageError:
    return UsageError(
        f"reknit cannot save quantized layers with this version of bitsandbytes: missing {missing}",
        hint="upgrade reknit, or install an earlier version of bitsandbytes",
    )


def is_packed(tensor: torch.Tensor) -> bool:
    """Return whether a parameter holds 4-bit numbers, whatever its ``quant_storage`` dtype is."""
    return getattr(tensor, "quant_state", None) is not None


def quantized_weights(layer: Any) -> list[Weight]:
    """Return the quantized weights of a layer, without those of its children."""
    weights = []
    parametrization = class_if_imported("bitsandbytes.nn.parametrize", "Bnb4bitParametrization")
    try:
        for name, parameter in own_parameters(layer).items():
            if parameter is not None and is_packed(parameter):
                weights.append(_4_bit(name, parameter, vars(parameter)["quant_state"]))
        if "parametrizations" in own_modules(layer):
            for name, chain in layer.parametrizations.items():
                if isinstance(chain[0], parametrization):
                    weights.append(_4_bit(name, chain.original, chain[0].quant_state))
        if _is_layer(layer, "Linear8bitLt") and not layer.state.has_fp16_weights:
            # The first forward pass moves the scales from the parameter to the layer's state.
            scale = getattr(layer.weight, "SCB", None)
            scale = layer.state.SCB if scale is None else scale
            if scale is not None:
                weights.append(_8_bit(layer.weight, scale))
    except (AttributeError, KeyError) as error:
        raise _unknown_version(str(error)) from error
    return weights


def _4_bit(name: str, packed: torch.Tensor, state: Any) -> Weight:
    scales = {"absmax": state.absmax, "quant_map": state.code}
    text = (
        f"{state.quant_type} from {state.dtype} {list(state.shape)} in blocks of {state.blocksize}"
    )
    if state.nested:
        scales["nested_absmax"] = state.state2.absmax
        scales["nested_quant_map"] = state.state2.code
        scales["nested_offset"] = state.offset
        text += " with double quantization"
    return Weight(name, packed, scales, text)


def _8_bit(packed: torch.Tensor, scale: torch.Tensor) -> Weight:
    return Weight("weight", packed, {"SCB": scale}, f"int8 in {len(scale)} rows")


def take_saved(layer: Any, weight: Weight, state: dict[str, Any], prefix: str) -> Weight | None:
    """Remove a weight's scales from a state dict, and leave what the layer itself can load."""
    if _is_layer(layer, "Linear8bitLt"):
        scale = state.pop(f"{prefix}SCB", None)
        if scale is None:
            return None
        # Each forward pass replaces the parameter's data with `CB`, which may be a copy.
        holder = layer.state if layer.weight.CB is None else layer.weight
        holder.CB = layer.weight.data
        return _8_bit(weight.packed, scale)

    key = prefix + weight.name
    saved = {name: state.pop(name) for name in list(state) if name.startswith(f"{key}.")}
    if not saved:
        return None
    if weight.name not in own_parameters(layer):  # A parametrization has renamed its parameter.
        state[f"{prefix}parametrizations.{weight.name}.original"] = state.pop(key)
    entries = {name.removeprefix(f"{key}."): tensor for name, tensor in saved.items()}
    quant_state = _functional().QuantState.from_dict(entries, weight.scales["absmax"].device)
    return _4_bit(weight.name, weight.packed, quant_state)


def disable_repacking(layer: Any) -> bool:
    """Keep an evaluation from repacking a layer's weight, and return whether it would have."""
    repacks = bool(getattr(layer, REPACKING_FLAG, False) and layer.weight.is_cpu)
    if repacks:
        setattr(layer, REPACKING_FLAG, False)
    return repacks


def undo_repacking(layer: Any) -> None:
    """Restore the layout that an earlier evaluation has changed. The scales remain rounded."""
    if not _is_layer(layer, "Linear4bit"):
        return
    weight = layer.weight
    state = weight.quant_state
    if getattr(state, "packing_format_for_cpu", False):
        weight.data, _ = _functional()._convert_weight_packed_for_cpu_inverse(weight.data, state)
    if state.absmax.dim() == 2:  # That function restores only scales with double quantization.
        state.absmax = state.absmax.T.flatten().float()
    if state.nested:  # It quantizes them again in the dtype of the original weight.
        state.offset = state.offset.float()
        state.state2.dtype = torch.float32


def converts_bias(layer: Any) -> bool:
    """Return whether a forward pass assigns another dtype to the layer's bias."""
    is_linear = _is_layer(layer, "Linear4bit") or _is_layer(layer, "Linear8bitLt")
    return is_linear and layer.bias is not None


def compute_dtype(layer: Any) -> torch.dtype | None:
    """Return the dtype to which a layer converts all inputs, if the script has set one."""
    return getattr(layer, "compute_dtype", None)


def is_paged(optimizer: object) -> bool:
    """Return whether an optimizer keeps its large moments in CUDA's unified memory."""
    kind = class_if_imported("bitsandbytes.optim.optimizer", "Optimizer8bit")
    return isinstance(optimizer, kind) and bool(vars(optimizer).get("is_paged"))


def load_paged(optimizer: Any, state_dict: Any) -> None:
    """Load a paged optimizer, whose own method would move all moments to the device for good.

    torch sees unified memory as CPU tensors. bitsandbytes never frees it, so it is reused.
    """
    earlier = dict(optimizer.state)
    optimizer.load_state_dict(state_dict, move_to_device=False)
    for parameter, state in optimizer.state.items():
        for key, saved in state.items():
            if key in _PAGED_KEYS:
                buffer = earlier.get(parameter, {}).get(key)
                if buffer is None or (buffer.shape, buffer.dtype) != (saved.shape, saved.dtype):
                    buffer = _new_moment(optimizer, parameter, saved)
                state[key] = buffer.copy_(saved)
            elif isinstance(saved, torch.Tensor):
                state[key] = saved.to(parameter.device)


def _new_moment(optimizer: Any, parameter: torch.Tensor, saved: torch.Tensor) -> torch.Tensor:
    is_double = saved.dim() > parameter.dim()  # AdEMAMix stacks two moments.
    allocate = optimizer._get_state_double_buffer if is_double else optimizer.get_state_buffer
    buffer: torch.Tensor = allocate(parameter, dtype=saved.dtype)
    if buffer.device != parameter.device:  # A kernel is still filling it with zeros.
        wait_for_device(parameter.device)
    return buffer
