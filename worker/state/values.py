"""A container that makes plain values trackable."""

from __future__ import annotations

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import torch


class Values(SimpleNamespace):
    """Holds counters and other plain values as attributes, so that ``ring.track`` can save and restore them.

    An attribute may be a number, a string, a tensor, an array, or a container of these. Loading a state replaces the
    attributes, so always access a value through this object.

    Example::

        progress = reknit.Values(best=float("inf"), epochs_without_gain=0)
        ring.track(model=model, optimizer=optimizer, progress=progress)
        ...
        progress.epochs_without_gain += 1
    """

    def state_dict(self) -> dict[str, Any]:
        """Return the attributes by name."""
        return dict(vars(self))

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Set the attributes. A tensor is moved to the device of the tensor that it replaces."""
        for name, value in state_dict.items():
            current = getattr(self, name, None)
            both_tensors = isinstance(current, torch.Tensor) and isinstance(value, torch.Tensor)
            setattr(self, name, value.to(current.device) if both_tensors else value)  # type: ignore[union-attr]
