"""Saves and restores the generator with which cuDNN drops values between recurrent layers.

torch keeps one such generator for each GPU, outside of ``torch.cuda.get_rng_state()``. After each
``manual_seed()`` or ``set_rng_state()``, the next forward pass of an ``nn.LSTM``, ``nn.GRU`` or
``nn.RNN`` with dropout seeds it again, with a draw from the GPU's default generator.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import nn

from reknit._compat.torch_internals import cudnn_dropout_state
from reknit.worker.device.generators import device_state, reseed_recurrent_dropout
from reknit.worker.device.inventory import current_gpu

from . import random_state


def capture(modules: Iterable[nn.Module]) -> bytes | None:
    """Return the state, no bytes if its seeding is pending, or None if it is unused or hidden."""
    if (device := find_device(modules)) is None:
        return None
    before = device_state(device)
    state = cudnn_dropout_state(device)
    if not torch.equal(device_state(device), before):
        reseed_recurrent_dropout(device, before)  # The script's next pass repeats the seeding.
        return b""
    return None if state is None else random_state.to_bytes(state.cpu())


def restore(saved: bytes | None, device: torch.device) -> bool:
    """Restore a result of :func:`capture`, and return whether the masks will be the same."""
    if saved == b"":
        reseed_recurrent_dropout(device, device_state(device))
        return True
    # Even without a usable state, any pending draw must occur here, where it is undone.
    with random_state.preserved(device):
        state = cudnn_dropout_state(device)
    if saved is None or state is None or len(saved) != len(state):  # The size depends on the GPU.
        return False
    state.data.copy_(random_state.from_bytes(saved))
    return True


def find_device(modules: Iterable[nn.Module]) -> torch.device | None:
    """Return the GPU on which cuDNN runs a recurrent layer with dropout, if any."""
    if current_gpu() is None or not torch.backends.cudnn.enabled:
        return None
    for module in modules:
        for layer in module.modules():
            if isinstance(layer, nn.RNNBase) and layer.dropout:
                weight = next(layer.parameters(), None)
                if weight is not None and weight.is_cuda:
                    return weight.device
    return None
