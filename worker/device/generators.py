"""Seeds and preserves the global generators of torch, its accelerator, NumPy and ``random``."""

from __future__ import annotations

import functools
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch


def seed_all(seed: int) -> None:
    """Seed the global generators of torch, its accelerator, NumPy and ``random``."""
    # `torch.manual_seed` takes milliseconds, because it formats the call stack for each unused kind
    # of device.
    torch.default_generator.manual_seed(seed)
    if (module := _accelerator_module()) is not None:
        getattr(module, "manual_seed_all", torch.manual_seed)(seed)
    np.random.seed(seed & 0xFFFFFFFF)
    random.seed(seed)


@contextmanager
def preserve_rng() -> Iterator[None]:
    """Restore the global RNG states of torch, its accelerator, NumPy and ``random`` on exit."""
    module = _accelerator_module()
    device_states = []
    # Reading a state would initialize an accelerator that the script has not used.
    if hasattr(module, "get_rng_state") and _is_initialized(module):
        device_states = [module.get_rng_state(index) for index in range(module.device_count())]
    states = host_states()
    try:
        yield
    finally:
        set_host_states(*states)
        for index, state in enumerate(device_states):
            module.set_rng_state(state, index)


def host_states() -> tuple[Any, ...]:
    """Return the states of the global generators of torch on the CPU, NumPy and ``random``."""
    return torch.get_rng_state(), np.random.get_state(legacy=False), random.getstate()


def set_host_states(torch_state: torch.Tensor, numpy_state: Any, python_state: Any) -> None:
    """Restore the members of a result of `host_states`."""
    torch.set_rng_state(torch_state)
    np.random.set_state(numpy_state)
    random.setstate(python_state)


def device_state(device: torch.device) -> torch.Tensor:
    """Return the state of an accelerator's default generator, which is empty if it has none."""
    read = getattr(torch.get_device_module(device), "get_rng_state", None)
    return read(device) if read else torch.empty(0, dtype=torch.uint8, device="cpu")


def set_device_state(device: torch.device, state: torch.Tensor) -> None:
    """Restore a result of :func:`device_state`."""
    if device.type == "cuda":
        # Setting the generator itself would make torch seed cuDNN's dropout again, with a further
        # draw. An alias shares only the seed and the offset. See `recurrent_dropout`.
        torch.cuda.init()
        alias = torch.cuda.default_generators[device.index].graphsafe_get_state()
        alias.set_state(state)
    else:
        torch.get_device_module(device).set_rng_state(state, device)


def reseed_recurrent_dropout(device: torch.device, state: torch.Tensor) -> None:
    """Set a GPU's generator, so that the next recurrent layer seeds cuDNN's dropout from it."""
    torch.cuda.set_rng_state(state, device)


def _accelerator_module() -> Any:
    """Return the accelerator's module, such as ``torch.cuda``, or None without such a device."""
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None:
        return None
    module = torch.get_device_module(accelerator)
    # An initialized accelerator may have a device that was not visible when the devices were
    # counted.
    if _is_initialized(module) or _has_devices(module):
        return module
    return None


def _is_initialized(module: Any) -> bool:
    """Return whether an accelerator is initialized.

    One that has no lazy initialization always is.
    """
    return not hasattr(module, "is_initialized") or module.is_initialized()


@functools.cache  # Counting is too slow to repeat for each micro-batch.
def _has_devices(module: Any) -> bool:
    return bool(module.device_count())
