"""Hooks and layers that the script puts into its models in mid training. Code cannot travel, so it is only compared."""

# ruff: noqa: SLF001 - torch has no public way to ask for hooks

from __future__ import annotations

from collections.abc import Callable, Iterable

import torch

from reknit.worker.process import script_misuse

_GRADIENT, _MODULE, _LAYER = "a hook on the gradient of ", "a hook on ", "the layer "


class ModelChanges:
    """See the module; made in the first round. `modules` gives all that are tracked now, with their names."""

    def __init__(self, modules: Callable[[], Iterable[tuple[str, torch.nn.Module]]]) -> None:
        self._modules = modules
        self._first = self._now()

    def _now(self) -> dict[str, int | str]:
        found: dict[str, int | str] = {}
        for path, module in self._modules():
            listed = isinstance(module, torch.nn.Sequential | torch.nn.ModuleList)
            found[_LAYER + path] = f"{type(module).__name__} {len(module._modules) if listed else ''}"
            hooks = module._forward_hooks, module._forward_pre_hooks, module._backward_hooks
            found[_MODULE + path] = sum(map(len, hooks))
            for name, one in module.named_parameters(path, recurse=False):
                found[_GRADIENT + name] = len(one._backward_hooks or ())
        return found

    def export(self) -> dict[str, int | str]:
        """What has changed -> the class of a layer, or how many hooks more: rank 0 may have begun with some."""
        found: dict[str, int | str] = {}
        for name, now in self._now().items():
            if now != (first := self._first.get(name, now)):  # what forward makes when it needs it, it makes anywhere
                found[name] = now if isinstance(now, str) else now - int(first)
        return found

    def arrive(self, theirs: dict[str, int | str]) -> str:
        """Returns why this worker would compute other gradients than the one that has exported these; empty if not."""
        here = self.export() if theirs else {}
        for name in sorted(name for name, change in theirs.items() if here.get(name) != change):
            text = (
                f"{name} was put in or taken out in mid training, and a worker that comes later cannot do that: "
                "do it before the loop, and let a variable say whether it is to act"
            )
            if name.startswith((_GRADIENT, _LAYER)):
                return text
            script_misuse.tell("hooks", f"{text}. Here it stays as it was")  # most of them only look
        return ""
