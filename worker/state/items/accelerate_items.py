"""Saves an ``Accelerator`` that was passed to ``State``.

Importing this module does not import Accelerate.
"""

from __future__ import annotations

from typing import Any

from reknit._utils.optional_classes import class_if_imported

from . import _accelerate_compat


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


def read(accelerator: Any) -> dict[str, Any]:
    """Return the accumulation counter, the gradient scaler, and how each loader shuffles.

    Checkpoints store the keys of the result. Models and optimizers are saved as separate items.
    """
    loaders = _accelerate_compat.prepared_loaders(accelerator)
    scaler_state = None if accelerator.scaler is None else accelerator.scaler.state_dict()
    return {
        "step": accelerator.step,
        "accumulation_steps": accelerator.gradient_accumulation_steps,
        "scaler": scaler_state,
        "epochs": [getattr(loader, "iteration", 0) for loader in loaders],
        "generators": [_generator_state(loader) for loader in loaders],
    }


def load(accelerator: Any, state: dict[str, Any]) -> None:
    """Restore the result of :func:`read`, which was called at the end of an accumulation.

    Loaders are matched by position, so the script must prepare them in the same order as before.
    """
    # `step` counts micro-batches, and Accelerate synchronizes at each multiple of the accumulation
    # length. That length may change with the world size, so `step` is scaled to remain a multiple.
    saved_length = state["accumulation_steps"]
    current_length = accelerator.gradient_accumulation_steps
    accelerator.step = state["step"] * current_length // saved_length
    # The saved state is None without a scaler, and empty if the scaler was disabled.
    if accelerator.scaler is not None and state["scaler"]:
        accelerator.scaler.load_state_dict(state["scaler"])

    # The lengths may differ: a loader that the script prepares inside its loop does not exist yet.
    # Such a loader starts from epoch 0 each time, so it needs no saved state.
    loaders = _accelerate_compat.prepared_loaders(accelerator)
    for loader, epoch, saved in zip(loaders, state["epochs"], state["generators"], strict=False):
        loader.iteration = epoch  # Accelerate passes this to the sampler's `set_epoch()`.
        generator = _generator(loader)
        if saved is not None and generator is not None:
            generator.set_state(saved)


def _generator(loader: Any) -> Any:
    """Return the generator with which a prepared loader shuffles, or ``None``."""
    return getattr(loader, "synchronized_generator", None)


def _generator_state(loader: Any) -> Any:
    generator = _generator(loader)
    return None if generator is None else generator.get_state()
