"""Implements ``--attach`` in both modes, by passing each training to its framework's integration.

A worker imports this module before the script runs, so it must import neither torch nor a
framework.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import wrapt

from reknit._utils.errors import UsageError

from . import agent_channel, current_session, script_misuse

# For each module that defines a `Trainer`: its training method, and the module that implements
# `train_attached` for it.
_FRAMEWORKS = {
    "transformers.trainer": ("Trainer.train", "transformers.api"),
    "lightning.pytorch.trainer.trainer": ("Trainer.fit", "lightning.fit"),
    "pytorch_lightning.trainer.trainer": ("Trainer.fit", "lightning.fit"),
}
# A script's setup may step an optimizer in order to allocate its state.
_STEPS_BEFORE_NOTICE = 3


class AutoAttach:
    """Attaches each Trainer that trains, and notices a worker that trains without a Trainer.

    It wraps the training method of each framework's base class. The wrapper therefore also runs if
    a tool overrides or wraps that method, and a Trainer that never trains is not changed.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()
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
        # A forked child is not a worker.
        if self._is_training or os.getpid() != self._pid:
            return original(*args, **kwargs)

        self._optimizer_hook.remove()
        script_misuse.auto_attached.set()
        module = importlib.import_module(f"reknit.worker.integrations.{integration}")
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
        if self._unattached_steps != _STEPS_BEFORE_NOTICE or os.getpid() != self._pid:
            return
        if agent := agent_channel.to_agent():
            warning = agent_channel.unattached_warning("the script is training")
            agent_channel.notify(agent, agent_channel.FeatureDisabled(warning))
        elif not current_session.history.has_joined:
            raise UsageError(
                "--ring --attach was given, but the script trains without a Trainer of "
                "transformers, so each worker would train its own model",
                hint=current_session.restart_mode_hint(has_trainer=False),
            )
