"""Detects that a user has edited an optimizer's hyperparameters between two starts of a script.

``load_state_dict()`` overwrites the hyperparameters, so a resume would silently undo such an edit.
The restored values do not reveal it, because a scheduler may have changed them. Instead, each
process calls :func:`read` before it trains, and saves these *declared* values. A resume passes both
results to :func:`compare`, and reports each :class:`OptionChange` after its first step.

An *engine* is a DeepSpeed engine, which contains an optimizer. No function changes an optimizer.
"""

from __future__ import annotations

import dataclasses
import numbers
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from reknit.worker.state.items import deepspeed_items
from reknit.worker.state.items.accelerate_items import unwrap_optimizer

Hyperparameters = dict[str, list[str | None]]
"""Each option's default, followed by its value in each group, as in ``{"lr": ["0.1", "0.01"]}``.

Checkpoints store these strings, so a change to :func:`_format` would be reported as a user's edit.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class _OptionValues:
    """The formatted values of one option. A value is None if it cannot be formatted."""

    default: str | None
    groups: list[str | None]  # Empty if the optimizer had already been loaded or stepped.

    @classmethod
    def parse(cls, stored: list[str | None]) -> _OptionValues:
        return cls(default=stored[0], groups=stored[1:])

    def to_stored(self) -> list[str | None]:
        return [self.default, *self.groups]


@dataclasses.dataclass(frozen=True, slots=True)
class OptionChange:
    """An option whose declared value differs from that of the run that saved the state."""

    option: str
    group: int  # The index of the parameter group.
    before: str  # The value that the earlier run declared.
    now: str  # The value that this process has declared.

    def value_in(self, item: object) -> str | None:
        """Return the value that an optimizer or an engine currently has for this option.

        The result is None if the item lacks the group, or the value cannot be formatted.
        """
        groups = _groups(_optimizer(item))
        if self.group >= len(groups):
            return None
        return _value(groups[self.group], self.option)

    def describe(self, name: str, current: str | None) -> str:
        """Return a message, given the item's name and the value after the first resumed step."""
        owner = name
        if self.group > 0:
            owner += f" (parameter group {self.group})"
        change = f"the script has changed {self.option} of {owner} from {self.before} to {self.now}"
        if current == self.now:
            return f"{change}, and training continues with {self.now}"

        if current == self.before:
            effect = f"the resume has restored {self.before}"
        else:
            effect = (
                f"the resume has restored the saved value, so {self.now} applies only if your "
                "schedule reads it"
            )
        return (
            f"warning: {change}, but {effect}; "
            'see "Change the learning rate" in docs/how-to/change-a-run.md'
        )


def read(item: object) -> Hyperparameters:
    """Return the values with which the script has configured an optimizer or an engine.

    Other items have none.
    """
    optimizer = _optimizer(item)
    defaults = getattr(optimizer, "defaults", None)
    if not isinstance(defaults, Mapping):
        return {}

    state = getattr(optimizer, "state", None)
    # The groups of an optimizer that has been loaded or stepped may be at any point of a schedule.
    is_new = isinstance(state, Mapping) and not state
    groups = _groups(optimizer) if is_new else []
    options = {}
    for option in defaults:
        values = _OptionValues(
            _value(defaults, option), [_value(group, option) for group in groups]
        )
        options[str(option)] = values.to_stored()
    return options


def compare(saved: Hyperparameters, declared: Hyperparameters) -> Iterator[OptionChange]:
    """Yield the first difference in each option.

    The parameter groups are compared before the default, because the optimizer uses their values.
    For example, ``SGD([{"params": p, "lr": 0.01}], lr=0.1)`` trains with 0.01.
    """
    for option in sorted(saved.keys() & declared.keys()):
        old = _OptionValues.parse(saved[option])
        new = _OptionValues.parse(declared[option])
        # The script may have added groups, or one side may have none. Only common ones are
        # compared.
        candidates = list(enumerate(zip(old.groups, new.groups, strict=False)))
        # A changed default is attributed to the first group.
        candidates.append((0, (old.default, new.default)))
        for group, (before, now) in candidates:
            if before is None or now is None:
                continue
            if before != now:
                yield OptionChange(option, group, before, now)
                break


def _optimizer(item: object) -> object:
    """Return the torch optimizer that an item is or wraps, or None."""
    if deepspeed_items.is_engine(item):
        item = getattr(item, "basic_optimizer", None)
    item = unwrap_optimizer(item)
    return item if isinstance(item, torch.optim.Optimizer) else None


def _groups(optimizer: object) -> list[dict[str, Any]]:
    return list(getattr(optimizer, "param_groups", ()))


def _value(group: Mapping[str, Any], option: str) -> str | None:
    if option == "lr" and "initial_lr" in group:  # A scheduler changes `lr` itself.
        return _format(group["initial_lr"])
    return _format(group.get(option))


def _format(value: object) -> str | None:
    """Format a flag, a number or a sequence of these, and return None for any other value.

    Six digits hide the rounding of a float32 tensor.
    """
    if isinstance(value, torch.Tensor) and value.numel() == 1 and not value.is_meta:
        value = value.item()
    if isinstance(value, bool):
        return str(value)
    if isinstance(value, numbers.Real):
        return f"{float(value):.6g}"
    if isinstance(value, list | tuple):
        elements = ", ".join(str(_format(element)) for element in value)
        return f"({elements})"
    return None
