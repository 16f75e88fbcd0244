"""Decides what happens to the checkpoint from which a script lets its Trainer resume."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable
from typing import Any

from reknit._utils.errors import UsageError


@dataclasses.dataclass(frozen=True, slots=True)
class RequestedCheckpoint:
    """The value of ``resume_from_checkpoint`` or ``ckpt_path``.

    A Trainer must not load its own checkpoint if reknit has a saved state. The checkpoint may be
    incomplete, may have been deleted, or may be ahead of that state.
    """

    argument: str  # The name of the Trainer's argument.
    path: str | None
    is_withheld: bool  # Whether reknit has kept the path from the Trainer.

    @classmethod
    def from_argument(cls, argument: str, value: Any, *, is_withheld: bool) -> RequestedCheckpoint:
        """Describe an argument whose value is path-like, or false if there is no checkpoint."""
        path = os.fspath(value) if value else None
        return cls(argument, path, is_withheld)

    def check_new_run(self) -> None:
        """Check the argument when training starts without a state from reknit.

        Raises:
            UsageError: If the path was withheld, so a saved state existed but was not restored.
        """
        if self.is_withheld and self.path is not None:
            raise UsageError(
                f"reknit's saved state cannot be read, and the Trainer has not loaded {self.path}",
                hint="add --resume never to continue from the Trainer's checkpoint",
            )

    def check_resume(
        self, initial_path: str | None, *, is_latest: bool, report: Callable[[str], None]
    ) -> None:
        """On a resume, accept only the run's initial path or the Trainer's latest checkpoint.

        Raises:
            UsageError: For any other path, which may be a deliberate rollback.
        """
        if self.path is None:
            return

        is_unchanged = False
        if initial_path is not None:
            is_unchanged = os.path.realpath(initial_path) == os.path.realpath(self.path)
        if not is_unchanged and not is_latest:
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
    """Tell the user that training starts before the Trainer's latest checkpoint."""
    report(
        f"training starts at step {step}, before the Trainer's checkpoint {path}, because reknit "
        "has no later state; the steps up to that checkpoint will not delete or replace it"
    )
