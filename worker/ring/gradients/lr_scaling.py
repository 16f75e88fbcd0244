"""Scales the learning rate with the number of accumulation rounds of an optimizer step."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any, Literal, TypeAlias

import torch
from torch.utils.hooks import RemovableHandle

from reknit._utils.errors import UsageError

LrRule: TypeAlias = Literal["linear", "sqrt"]
_RULES: dict[str, Callable[[float], float]] = {"linear": float, "sqrt": math.sqrt}


class LearningRateScaler:
    """Multiplies the learning rates by a factor for the duration of each ``optimizer.step()``.

    Args:
        lr_rule: How the learning rate scales with the number of rounds, or None to leave it
            unchanged.

    Raises:
        UsageError: If the rule is unknown.
    """

    def __init__(self, lr_rule: LrRule | None) -> None:
        if lr_rule is not None and lr_rule not in _RULES:
            raise UsageError(
                f"unknown lr_rule {lr_rule!r}",
                hint=f"use one of {', '.join(_RULES)}, or omit lr_rule",
            )
        self._lr_factor = 1.0
        self._lr_rule = None if lr_rule is None else _RULES[lr_rule]
        # For each running call of `step()`, outermost first: the groups that it has scaled, with
        # their unscaled rates.
        self._scaled_groups: list[list[tuple[dict[str, Any], Any]]] = []
        self._hooks: list[RemovableHandle] = []

    def set_rounds(self, rounds: int) -> None:
        """Choose the factor for an optimizer step that has accumulated this many rounds."""
        if self._lr_rule is not None:
            self._lr_factor = self._lr_rule(rounds)

    def register_hooks(self, optimizers: Iterable[torch.optim.Optimizer]) -> None:
        """Make the optimizers scale their learning rate during ``step()``.

        Schedulers see the unscaled rate.

        Raises:
            UsageError: If an optimizer has no numeric learning rate.
        """
        if self._lr_rule is None:
            return

        distinct = {id(optimizer): optimizer for optimizer in optimizers}
        for optimizer in distinct.values():
            rates = [group.get("lr") for group in optimizer.param_groups]
            if not all(isinstance(rate, float | int | torch.Tensor) for rate in rates):
                raise UsageError(
                    f"lr_rule cannot be used with {type(optimizer).__name__}, which chooses its "
                    "own learning rate",
                    hint="omit lr_rule",
                )
            self._hooks.append(optimizer.register_step_pre_hook(self._scale_learning_rates))
            self._hooks.append(optimizer.register_step_post_hook(self._restore_learning_rates))

    def _scale_learning_rates(
        self, optimizer: torch.optim.Optimizer, args: Any, kwargs: dict[str, Any]
    ) -> None:
        # The first argument is the optimizer.
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is not None:
            raise UsageError(
                f"lr_rule cannot be used with {type(optimizer).__name__}.step(closure), because "
                "the batch size is unknown until the closure has run",
                hint=(
                    "compute the gradient first and call step() without a closure, or omit lr_rule"
                ),
            )

        # Calls are nested if an optimizer calls its base class, or shares its groups with an
        # optimizer inside it.
        scaled = {id(group) for call in self._scaled_groups for group, _ in call}
        groups = []
        if self._lr_factor != 1.0:
            groups = [group for group in optimizer.param_groups if id(group) not in scaled]
        self._scaled_groups.append([(group, group["lr"]) for group in groups])
        for group in groups:
            group["lr"] = group["lr"] * self._lr_factor

    def _restore_learning_rates(self, *_: object) -> None:
        for group, lr in self._scaled_groups.pop():
            group["lr"] = lr

    def check_and_reset(self) -> None:
        """Forget the calls of ``optimizer.step()`` that have ended with an exception.

        Raises:
            UsageError: If one of them has left a learning rate scaled.
        """
        if any(self._scaled_groups):
            raise UsageError(
                "optimizer.step() raised an exception that the script caught, so lr_rule could "
                "not restore the learning rate",
                hint="do not catch exceptions from optimizer.step(), or omit lr_rule",
            )
        self._scaled_groups.clear()

    def close(self) -> None:
        """Remove the hooks that scale the learning rate."""
        while self._scaled_groups:
            self._restore_learning_rates()
        while self._hooks:
            self._hooks.pop().remove()
