"""How the integrations take over a Trainer's methods and its checkpoint argument."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from os.path import realpath
from typing import Any

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import worker_context
from reknit.worker.process.script_misuse import print_notice


def announce(trainer: object) -> None:
    """Print on rank 0 that a Trainer has been attached."""
    if os.environ["RANK"] == "0":
        print_notice(f"attached the {type(trainer).__name__}, which now resumes after a failure")


def may_have_several_ranks() -> bool:
    """Return whether the job has several ranks, or will have them when further nodes join."""
    return int(os.environ.get("WORLD_SIZE", "1")) > 1 or worker_context().max_nodes > 1


def separate_trainings(cause: str, remedy: str) -> UsageError:
    """Return the error for a Trainer that would ignore the other ranks of the job."""
    return UsageError(
        f"{cause}, so each rank of this job would train a separate model",
        hint=f"{remedy}; to train on one device, use --nnodes 1 and --nproc-per-node 1",
    )


def wrap(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Make a method call ``wrapper(original, *args, **kwargs)``."""
    original = getattr(owner, name)
    setattr(owner, name, functools.update_wrapper(functools.partial(wrapper, original), original))


@contextmanager
def wrapped(owner: object, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Apply `wrap` in this context."""
    original = getattr(owner, name)
    is_instance_attribute = name in vars(owner)
    wrap(owner, name, wrapper)
    try:
        yield
    finally:
        if is_instance_attribute:
            setattr(owner, name, original)
        else:
            delattr(owner, name)


def existing_attributes(owner: object, *names: str) -> dict[str, Any]:
    """Return those of the named attributes that an object has."""
    return {name: getattr(owner, name) for name in names if hasattr(owner, name)}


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
        self,
        initial_path: str | None,
        is_latest: Callable[[str], bool],
        report: Callable[[str], None],
    ) -> None:
        """Raise ``UsageError`` if the path may be meant as a rollback, which a resume ignores."""
        if self.path is None:
            return

        is_initial = initial_path and realpath(initial_path) == realpath(self.path)
        if not is_initial and not is_latest(self.path):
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
        "has no later state; the steps up to that checkpoint will not delete or replace it, but "
        "the limit on checkpoints applies to it when the training ends"
    )
