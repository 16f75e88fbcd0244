"""The rules that combine the values that a step's micro-batches leave in a module buffer."""

from __future__ import annotations

import difflib
import fnmatch
import functools
from collections.abc import Callable

import torch

from reknit._utils.errors import UsageError

Merge = Callable[[torch.Tensor | None, list[torch.Tensor]], torch.Tensor]
"""Computes a buffer's new value from its values before the step and after each micro-batch."""


def _sum(before: torch.Tensor | None, values: list[torch.Tensor]) -> torch.Tensor:
    if before is None:
        return functools.reduce(torch.add, values)
    total = before.clone()
    for value in values:
        total += value - before
    return total


def _min(before: torch.Tensor | None, values: list[torch.Tensor]) -> torch.Tensor:
    if before is not None:
        values = [before, *values]
    return functools.reduce(torch.minimum, values)


def _max(before: torch.Tensor | None, values: list[torch.Tensor]) -> torch.Tensor:
    if before is not None:
        values = [before, *values]
    return functools.reduce(torch.maximum, values)


MERGES: dict[str, Merge] = {
    "sum": _sum,
    "min": _min,
    "max": _max,
    "first": lambda _, values: values[0],
    "last": lambda _, values: values[-1],
}
"""The named merge methods.

``sum`` adds the changes from all micro-batches to the previous value.
"""
_MIN_MAX_OBSERVERS = frozenset({"MinMaxObserver", "PerChannelMinMaxObserver"})
"""Quantization observers whose buffers are merged by min and max instead of being averaged."""
_OBSERVER_MERGES = {"min_val": _min, "max_val": _max}


class MergeRules:
    """The rules that the script has declared with ``Ring.merge``."""

    def __init__(self) -> None:
        # The glob pattern and the function of each rule. None stands for "mean".
        self._merges: list[tuple[str, Merge | None]] = []

    def add(self, name: str, how: str | Merge, buffer_names: list[str]) -> None:
        """Add a rule for the glob pattern ``name``, which must match one of ``buffer_names``."""
        if isinstance(how, str) and how not in (*MERGES, "mean"):
            raise UsageError(
                f"invalid merge method {how!r} for {name}",
                hint=f"use mean, {', '.join(MERGES)}, or a function",
            )

        if not fnmatch.filter(buffer_names, name):
            hint = "assign the module to the State first"
            if closest := difflib.get_close_matches(name, buffer_names, n=1, cutoff=0.0):
                hint = f"did you mean {closest[0]}?"
            raise UsageError(f"no tracked module has a buffer {name}", hint=hint)

        merge = MERGES.get(how) if isinstance(how, str) else how
        self._merges.append((name, merge))

    def covers(self, name: str) -> bool:
        """Return whether the script has declared a rule for a buffer."""
        return any(fnmatch.fnmatchcase(name, pattern) for pattern, _ in self._merges)

    def function_for(self, name: str) -> Merge | None:
        """Return the function of the last rule that matches a buffer, or None for the mean.

        Call this only if `covers` returns True for the buffer.
        """
        matches = [merge for pattern, merge in self._merges if fnmatch.fnmatchcase(name, pattern)]
        return matches[-1]


def default_merge(module: torch.nn.Module, attribute: str) -> Merge | None:
    """Return the function for a buffer without a declared rule, or None for the mean."""
    kind = type(module)
    if kind.__name__ in _MIN_MAX_OBSERVERS and kind.__module__.startswith("torch.ao."):
        return _OBSERVER_MERGES.get(attribute)
    return None
