"""How the integrations take over a Trainer's methods and its checkpoint argument.

With ``--attach``, a rank imports this module before the script runs, so it must import neither
torch nor a framework.
"""

from __future__ import annotations

import functools
import importlib
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from os.path import realpath
from types import ModuleType
from typing import Any

import wrapt

from reknit._utils.errors import UsageError
from reknit.worker.process import agent_channel, script_misuse

# For each module that defines a `Trainer`: its training method, and the module that implements
# `train_attached` for it.
_FRAMEWORKS = {
    "transformers.trainer": ("Trainer.train", ".transformers.training"),
    "lightning.pytorch.trainer.trainer": ("Trainer.fit", ".lightning.fit"),
    "pytorch_lightning.trainer.trainer": ("Trainer.fit", ".lightning.fit"),
}
# A script's setup may step an optimizer in order to allocate its state.
_STEPS_BEFORE_WARNING = 3


class AutoAttach:
    """Implements ``--attach``, and warns if the rank trains without a Trainer.

    It wraps the training method of each framework's base class. The wrapper therefore also runs if
    a tool overrides or wraps that method, and a Trainer that never trains is not changed.
    """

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
        script_misuse.auto_attached.set()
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


@contextmanager
def wrapped(owner: object, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Make a method call ``wrapper(original, *args, **kwargs)`` in this context."""
    original = getattr(owner, name)
    is_instance_attribute = name in vars(owner)
    setattr(owner, name, functools.partial(wrapper, original))
    try:
        yield
    finally:
        if is_instance_attribute:
            setattr(owner, name, original)
        else:
            delattr(owner, name)


class RequestedCheckpoint:
    """The value of ``resume_from_checkpoint`` or ``ckpt_path``.

    A Trainer must not load its own checkpoint if reknit has a saved state. The checkpoint may be
    incomplete, may have been deleted, or may be ahead of that state.
    """

    def __init__(self, argument: str, value: Any, *, is_withheld: bool) -> None:
        self.argument = argument  # Its name.
        self.path: str | None = os.fspath(value) if value else None
        self.is_withheld = is_withheld  # Whether reknit has kept the path from the Trainer.

    def check_new_run(self) -> None:
        """Raise ``UsageError`` if the path was withheld for a state that was not restored."""
        if self.is_withheld and self.path is not None:
            raise UsageError(
                f"reknit's saved state cannot be read, and the Trainer has not loaded {self.path}",
                hint="add --resume never to continue from the Trainer's checkpoint",
            )

    def check_resume(
        self, initial_path: str | None, *, is_latest: bool, report: Callable[[str], None]
    ) -> None:
        """Raise ``UsageError`` if the path may be meant as a rollback, which a resume ignores."""
        if self.path is None:
            return

        is_initial = initial_path and realpath(initial_path) == realpath(self.path)
        if not is_initial and not is_latest:
            raise UsageError(
                f"reknit has a saved state of this run, but {self.argument} selects {self.path}, "
                "which is neither the Trainer's latest checkpoint nor the one from which the run "
                "began; no state was lost",
                hint=(
                    "to return to that checkpoint, add --resume never; to continue the run, "
                    f"remove {self.argument}"
                ),
            )
        report(f"the Trainer continues from reknit's state instead of {self.path}")


def report_later_checkpoint(step: int, path: str, report: Callable[[str], None]) -> None:
    """Notify the user that training starts before the Trainer's latest checkpoint."""
    report(
        f"training starts at step {step}, before the Trainer's checkpoint {path}, because reknit "
        "has no later state; the steps up to that checkpoint will not delete or replace it"
    )
