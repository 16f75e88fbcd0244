"""Notices the hooks of torch that callbacks add or remove, which no state can contain."""

from __future__ import annotations

import collections
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

from torch import nn

from reknit._compat.torch_internals import global_hooks, module_hooks, next_hook_id, optimizer_hooks
from reknit._utils.formatting import format_names

# These packages register their hooks when they need them, in each process.
_FRAMEWORKS = ("accelerate.", "peft.", "reknit.", "transformers.")


class _Hook(NamedTuple):
    name: str  # It is equal in all processes.
    table: Mapping[int, Any]
    id: int

    @property
    def is_registered(self) -> bool:
        return self.id in self.table


class ChangedHooks:
    """Counts the changed hooks by name, so that a new process can tell whether its hooks differ."""

    def __init__(self, modules: Mapping[str, nn.Module], optimizer: object) -> None:
        self._modules = modules
        self._optimizer = optimizer
        self._hooks: list[_Hook] = []
        self._changed: set[str] = set()
        self._unmatched: dict[str, int] = {}  # The saved counts that this process has not had yet.

    def start(self, saved: Mapping[str, int]) -> None:
        """End the setup, which each process repeats. ``saved`` is a result of `counts`."""
        self._hooks = list(self._find())
        self._changed = set(saved)
        self._unmatched = dict(saved)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Notice the changes in this context. Hooks that exist only within it do not count."""
        first_id = next_hook_id()
        before = [hook for hook in self._hooks if hook.is_registered]
        yield
        self._changed.update(hook.name for hook in before if not hook.is_registered)
        if next_hook_id() != first_id:
            self._hooks = list(self._find())
            self._changed.update(hook.name for hook in self._hooks if hook.id >= first_id)

    def has_hook_since(self, first_id: int) -> bool:
        """Return whether a hook remains that was registered after a call of `next_hook_id`."""
        return any(hook.id >= first_id for hook in self._find())

    def counts(self) -> dict[str, int]:
        """Return how many hooks the training has of each name that has changed."""
        live = self._live_counts()
        return {name: live[name] for name in sorted(self._changed)} | self._unmatched

    def compare(self) -> str | None:
        """Describe the saved counts that this process has had at none of these calls."""
        if self._unmatched:
            live = self._live_counts()
            self._unmatched = {k: count for k, count in self._unmatched.items() if live[k] != count}
        if not self._unmatched:
            return None
        return (
            f"a callback had added or removed the hook {format_names(list(self._unmatched), 3)} "
            "during the training, which cannot be saved; register it in on_train_begin, and "
            "enable it according to the step or with an attribute"
        )

    def _live_counts(self) -> collections.Counter[str]:
        return collections.Counter(hook.name for hook in self._hooks if hook.is_registered)

    def _find(self) -> Iterator[_Hook]:
        tables = {path: module_hooks(module) for path, module in self._modules.items()}
        tables |= {"the optimizer": optimizer_hooks(self._optimizer), "torch": global_hooks()}
        for owner, owned in tables.items():
            for table in owned:
                for key, hook in table.items():
                    function = getattr(hook, "func", hook)  # That of a `functools.partial`.
                    if not str(getattr(function, "__module__", "")).startswith(_FRAMEWORKS):
                        name = getattr(function, "__name__", type(function).__name__)
                        yield _Hook(f"{name} of {owner}", table, key)
