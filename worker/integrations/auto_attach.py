"""Implements ``--attach``, which attaches the Trainers of a script that the user cannot edit.

The training method of each framework's base class is wrapped when the script imports it. The
wrapper therefore also runs if a tool overrides or wraps that method, and a Trainer that never
trains is not changed. This module imports neither torch nor a framework.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from types import ModuleType
from typing import Any

import wrapt

from reknit.worker.process import agent_channel

# For each module that defines a `Trainer`: its training method, and the module that implements
# `train_attached` for it.
_FRAMEWORKS = {
    "transformers.trainer": ("Trainer.train", ".transformers.attachment"),
    "lightning.pytorch.trainer.trainer": ("Trainer.fit", ".lightning.fit"),
    "pytorch_lightning.trainer.trainer": ("Trainer.fit", ".lightning.fit"),
}
# A script's setup may step an optimizer in order to allocate its state.
_STEPS_BEFORE_WARNING = 3


class AutoAttach:
    """Attaches each Trainer of this rank when it trains, and warns if the rank trains otherwise."""

    def __init__(self) -> None:
        self._is_training = False
        self._unattached_steps = 0
        self._optimizer_hook: Any = None

    def install(self) -> None:
        """Wrap the Trainers that a standby has imported, and those that the script will import."""
        wrapt.register_post_import_hook(self._watch_optimizers, "torch.optim.optimizer")
        for name in _FRAMEWORKS:
            wrapt.register_post_import_hook(self._wrap_trainer, name)

    def _wrap_trainer(self, module: ModuleType) -> None:
        method, integration = _FRAMEWORKS[module.__name__]
        wrapt.wrap_function_wrapper(module, method, functools.partial(self._train, integration))

    def _train(
        self, integration: str, original: Callable[..., Any], trainer: Any, args: Any, kwargs: Any
    ) -> Any:
        # A Trainer in a callback of another one is part of the outer step, which a resume repeats.
        # A forked child is not a rank.
        if self._is_training or agent_channel.to_agent() is None:
            return original(*args, **kwargs)

        self._optimizer_hook.remove()
        module = importlib.import_module(integration, __package__)
        self._is_training = True
        try:
            return module.train_attached(trainer, original, *args, **kwargs)
        finally:
            self._is_training = False

    def _watch_optimizers(self, module: ModuleType) -> None:
        self._optimizer_hook = module.register_optimizer_step_post_hook(self._on_optimizer_step)

    def _on_optimizer_step(self, *_: object) -> None:
        if sys.modules["torch"].compiler.is_compiling():
            return  # The counter would make torch compile the optimizer again in each step.
        self._unattached_steps += 1
        agent = agent_channel.to_agent()
        if self._unattached_steps == _STEPS_BEFORE_WARNING and agent is not None:
            warning = agent_channel.unattached_warning("the script is training")
            with suppress(OSError):
                agent_channel.send(agent, agent_channel.FeatureDisabled(warning))


def announce(trainer: object) -> None:
    """Print on rank 0 that a Trainer has been attached."""
    if os.environ["RANK"] == "0":
        sys.stderr.write(
            f"reknit: attached the {type(trainer).__name__}, which now resumes after a failure\n"
        )
