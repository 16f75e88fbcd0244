"""Determines which parameters belong in the *layout*, the list of all-reduced gradients.

A *slot* is one micro-batch of a step. `FlatPacker` calls `observe_slot` after each backward pass,
and `set_layout` whenever it has built a layout.
"""

from __future__ import annotations

import itertools

import torch

from reknit.worker.ring.replica.tracked import Tracked


class TrainedParameters:
    """Detects changes in which of the trainable parameters the script trains.

    A parameter counts as trained if it requires a gradient after the slot, or if it received a
    gradient during the slot. The second case occurs in a GAN script that runs the discriminator's
    backward pass, and then freezes the discriminator for the generator's backward pass.

    Attributes:
        trainable: The names and the parameters that could be trained.
    """

    def __init__(self, tracked: Tracked) -> None:
        self._tracked = tracked
        self._structure_version = tracked.rescan_modules()
        self.trainable = tracked.trained_or_frozen()
        # For each trainable parameter, whether it had a gradient in the latest slot that had any.
        self._had_gradient: list[bool] = []
        # For each trainable parameter, whether the layout contains it.
        self._in_layout: list[bool] = []

    def rescan(self) -> None:
        """Read the trainable parameters from the modules again. Call `set_layout` afterward."""
        self._structure_version = self._tracked.rescan_modules()
        self.trainable = self._tracked.trained_or_frozen()

    def set_layout(self, parameter_ids: set[int]) -> None:
        """Record the parameters that a new layout contains."""
        self._in_layout = [id(parameter) in parameter_ids for _, parameter in self.trainable]

    def observe_slot(self) -> list[tuple[str, torch.nn.Parameter]] | None:
        """Return the trained parameters after a backward pass, or None if they are unchanged."""
        version = self._tracked.rescan_modules()
        has_new_structure = version != self._structure_version
        if has_new_structure:
            self._structure_version = version
            self.trainable = self._tracked.trained_or_frozen()

        has_gradient = [p.grad is not None for _, p in self.trainable]
        # A slot without any gradient was skipped by the script, for example with `continue`. It
        # does not show which parameters are trained, so the previous slot's flags are kept.
        if any(has_gradient) or len(has_gradient) != len(self._had_gradient):
            self._had_gradient = has_gradient
        flags = [
            p.requires_grad or had_gradient
            for (_, p), had_gradient in zip(self.trainable, self._had_gradient, strict=True)
        ]
        if flags == self._in_layout and not has_new_structure:
            return None
        return list(itertools.compress(self.trainable, flags))

    def in_layout(self) -> list[tuple[str, torch.nn.Parameter]]:
        """Return the trainable parameters that the layout contains."""
        return list(itertools.compress(self.trainable, self._in_layout))
