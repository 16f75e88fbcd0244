"""Makes the layers that bitsandbytes has quantized behave like other frozen layers.

A quantized weight consists of a parameter with packed integers, and of its *scales*, which are
neither parameters nor buffers. Without this module, ``load_state_dict()`` would skip or reject the
scales, and a forward pass could change the weight's layout and the dtype of its bias. The state of
a process would then depend on the batches that it has computed.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from reknit._utils.errors import StateError
from reknit.worker.device.checksums import checksums
from reknit.worker.process.script_misuse import print_notice, warn_once

from . import _bitsandbytes_compat as compat


def _layers(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each layer that has a quantized weight, with its path."""
    if "bitsandbytes" in sys.modules:
        for path, layer in module.named_modules(prefix=prefix):
            if compat.quantized_weights(layer):
                yield path, layer


def _weights(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, compat.Weight]]:
    for path, layer in _layers(module, prefix):
        for weight in compat.quantized_weights(layer):
            yield f"{path}.{weight.name}".removeprefix("."), weight


def named_scales(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the live scales of a module, with names such as ``fc.weight.absmax``."""
    for path, weight in _weights(module, prefix):
        for name, scale in weight.scales.items():
            yield f"{path}.{name}", scale


def keep_layout(modules: Iterable[nn.Module]) -> None:
    """Make all CPUs compute 4-bit layers as those without AVX512-BF16 do.

    With that extension, an evaluation repacks the weights for a kernel that has no gradient, and
    rounds their scales. The next ``state_dict()`` unpacks them, but leaves plain scales transposed.
    """
    for module in modules:
        for _, layer in _layers(module):
            compat.probe(layer)
            compat.undo_repacking(layer)
            if compat.disable_repacking(layer):
                warn_once(
                    "repacking",
                    "disabled the AVX512-BF16 inference kernel of bitsandbytes, which damages "
                    "4-bit layers that are trained or saved after an evaluation",
                )


def keep_bias_dtypes(modules: Iterable[nn.Module]) -> ExitStack:
    """Keep forward passes from converting the biases, until the result is closed."""
    hooks = ExitStack()
    for layer in {layer for module in modules for _, layer in _layers(module)}:
        if not compat.converts_bias(layer):
            continue
        if dtype := compat.compute_dtype(layer):  # The first forward pass would do the same.
            layer.bias.data = layer.bias.data.to(dtype)
        elif not layer.bias.requires_grad:  # The dtype is that of each input.
            keeper = _BiasKeeper()
            hooks.enter_context(layer.register_forward_pre_hook(keeper.remember))
            hooks.enter_context(layer.register_forward_hook(keeper.restore, always_call=True))
    return hooks


class _BiasKeeper:
    _data: torch.Tensor | None = None

    def remember(self, layer: Any, *_: object) -> None:
        self._data = layer.bias.data

    def restore(self, layer: Any, *_: object) -> None:
        if self._data is not None:  # An earlier hook may have failed.
            layer.bias.data, self._data = self._data, None


@contextmanager
def loading_scales(module: nn.Module) -> Iterator[None]:
    """Let the enclosed ``load_state_dict()`` load the scales in place."""
    with ExitStack() as hooks:
        for _, layer in _layers(module):
            hooks.enter_context(layer.register_load_state_dict_pre_hook(_load_layer))
        yield


def _load_layer(layer: Any, state: dict[str, Any], prefix: str, *_: object) -> None:
    for weight in compat.quantized_weights(layer):
        saved = compat.take_saved(layer, weight, state, prefix)
        if saved is None:  # For example, an override of `state_dict()` omits the base.
            continue
        if saved.format != weight.format:
            raise StateError(
                f"{prefix}{weight.name} is quantized as {weight.format} in the model, but as "
                f"{saved.format} in the saved state",
                hint="use the quantization settings of the run that saved it, or start a new run "
                "with --resume never",
            )
        for name, scale in weight.scales.items():
            scale.copy_(saved.scales[name])
    bias = state.get(f"{prefix}bias")
    if bias is not None and compat.converts_bias(layer) and bias.dtype != layer.bias.dtype:
        layer.bias.data = layer.bias.data.to(bias.dtype)


def broadcast_scales(model: DistributedDataParallel) -> None:
    """Complete DDP's broadcast of the weights, which omits their scales. This is collective."""
    weights = [weight for _, weight in _weights(model)]
    if not weights:
        return
    scales = [scale for weight in weights for scale in weight.scales.values()]
    parts = (
        checksums([weight.packed for weight in weights]),
        [weight.format for weight in weights],
        checksums(scales),
    )
    digests = [xxhash.xxh3_64_intdigest(repr(part).encode()) >> 1 for part in parts]
    own = torch.tensor(digests, device=scales[0].device)
    gathered = [torch.empty_like(own) for _ in range(model.process_group.size())]
    dist.all_gather(gathered, own, group=model.process_group)
    same_weights, same_formats, same_scales = (torch.stack(gathered) == own).all(0).tolist()
    if same_scales or not same_weights:  # The script may keep its replicas different on purpose.
        return
    if not same_formats:
        raise StateError(
            "the ranks have quantized the model with different settings",
            hint="give all nodes the same model files and quantization settings",
        )
    first_rank = dist.get_global_rank(model.process_group, 0)
    for scale in scales:
        dist.broadcast(scale, first_rank, group=model.process_group)
    if not torch.equal(own, gathered[0]):
        print_notice(
            f"warning: rank {dist.get_rank()} has loaded other quantized weights than rank "
            f"{first_rank}, and now uses those of rank {first_rank}"
        )
