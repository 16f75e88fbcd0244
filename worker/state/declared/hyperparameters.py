"""Reads and compares the hyperparameters of optimizers. See docs/design/changes.md."""

from __future__ import annotations

import dataclasses
import numbers
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from reknit.worker.state.adapters import deepspeed_items
from reknit.worker.state.adapters.accelerate_items import unwrap_optimizer

Hyperparameters = dict[str, list[str | None]]
"""For each option of an optimizer, its formatted default, followed by its value in each parameter
group.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class Change:
    """An option that the script has declared with a different value than the run that saved the state."""

    option: str
    group: int
    before: str
    now: str

    def value_in(self, item: object) -> str | None:
        """Return the value that an optimizer or an engine currently has for this option."""
        groups = _groups(_optimizer(item))
        return _value(groups[self.group], self.option) if self.group < len(groups) else None

    def describe(self, name: str, current: str | None) -> str:
        """Return the message for the user, given the item's name and its value after the first resumed step."""
        where = f"{name} (parameter group {self.group})" if self.group else name
        change = f"the script has changed {self.option} of {where} from {self.before} to {self.now}"
        if current == self.now:
            return f"{change}, and training continues with {self.now}"
        if current == self.before:
            effect = f"the resume has restored {self.before}"
        else:
            effect = (
                f"the resume has restored the saved value, so {self.now} applies only if your "
                "schedule reads it"
            )
        return f'warning: {change}, but {effect}; see "Change the learning rate" in docs/how-to/change-a-run.md'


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
    sources = [defaults, *_groups(optimizer)] if is_new else [defaults]
    return {str(option): [_value(source, option) for source in sources] for option in defaults}


def compare(saved: Hyperparameters, declared: Hyperparameters) -> Iterator[Change]:
    """Yield the first difference in each option.

    The parameter groups take precedence over the default.
    """
    for option in sorted(saved.keys() & declared.keys()):
        default, *groups = zip(saved[option], declared[option], strict=False)
        for group, (before, now) in [*enumerate(groups), (0, default)]:
            if before is not None and now is not None and before != now:
                yield Change(option, group, before, now)
                break


def _optimizer(item: object) -> object:
    if deepspeed_items.is_engine(item):
        item = getattr(item, "basic_optimizer", None)
    item = unwrap_optimizer(item)
    return item if isinstance(item, torch.optim.Optimizer) else None


def _groups(optimizer: object) -> list[dict[str, Any]]:
    return list(getattr(optimizer, "param_groups", ()))


def _value(group: Mapping[str, Any], option: str) -> str | None:
    is_scheduled = option == "lr" and "initial_lr" in group
    return _format(group.get("initial_lr" if is_scheduled else option))


def _format(value: object) -> str | None:
    """Format a flag, a number or a sequence of these.

    Six digits hide the rounding of a float32 tensor.
    """
    if isinstance(value, torch.Tensor) and value.numel() == 1 and not value.is_meta:
        value = value.item()
    if isinstance(value, bool):
        return str(value)
    if isinstance(value, numbers.Real):
        return f"{float(value):.6g}"
    if isinstance(value, list | tuple):
        return f"({', '.join(str(_format(element)) for element in value)})"
    return None
