"""Hooks that the script registers or removes in mid training. Functions cannot travel, so they are only counted."""

# ruff: noqa: SLF001 - torch has no public way to ask for hooks

from __future__ import annotations

import torch

from reknit.worker.process import script_misuse

_GRADIENT, _MODULE = "the gradient of ", "the module "


class LateHooks:
    """See the module; made in the first round, of all tracked modules by name."""

    def __init__(self, modules: dict[str, torch.nn.Module]) -> None:
        self._modules = modules
        self._first = self._counts()

    def _counts(self) -> dict[str, int]:
        counts = {}
        for path, module in self._modules.items():
            of_module = module._forward_hooks, module._forward_pre_hooks, module._backward_hooks
            counts[_MODULE + path] = sum(map(len, of_module))
            for name, one in module.named_parameters(path, recurse=False):
                counts[_GRADIENT + name] = len(one._backward_hooks or ())
        return counts

    def export(self) -> dict[str, int]:
        """What has hooks -> how many more than at first, where that is not 0."""
        counts = self._counts().items()
        return {name: more for name, count in counts if (more := count - self._first.get(name, 0))}

    def arrive(self, theirs: dict[str, int]) -> str:
        """Returns why this worker would compute other gradients than the one that has exported these; empty if not."""
        here = self.export()
        for name in sorted(name for name, more in theirs.items() if here.get(name, 0) != more):
            text = (
                f"a hook on {name} was registered or removed in mid training, and a worker that comes later cannot do "
                "that: register it before the loop, and let it ask a variable whether it is to act"
            )
            if name.startswith(_GRADIENT):
                return text
            script_misuse.tell("hooks", f"{text}. Here it stays as it was")  # most of them only look
        return ""
