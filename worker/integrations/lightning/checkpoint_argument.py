"""Handles the ``ckpt_path`` of ``Trainer.fit``, over which a saved state takes precedence."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from reknit.worker.integrations.own_checkpoints import RequestedCheckpoint

from . import _compat
from .checkpoint_files import CheckpointFiles


class CheckpointArgument:
    """The ``ckpt_path`` of one ``fit``. Call :meth:`load`, and later one of the checks.

    Attributes:
        initial_path: Lightning's own checkpoint from which the run started, if any.
    """

    def __init__(self, trainer: Any, files: CheckpointFiles) -> None:
        self._trainer = trainer
        self._files = files
        self.initial_path: str | None = None
        self._requested = RequestedCheckpoint("ckpt_path", None, is_withheld=False)

    def load(self, load_path: Callable[[Any], None], path: Any, *, has_saved_state: bool) -> None:
        """Call Lightning's ``load_path``, but withhold the path if reknit has a saved state."""
        self._requested = RequestedCheckpoint.from_argument(
            "ckpt_path", path, is_withheld=has_saved_state
        )
        self.initial_path = self._requested.path
        if not has_saved_state:
            load_path(path)
            return

        if path:
            # The withheld checkpoint would have overwritten the counters of an earlier `fit`. Reset
            # them, or Lightning might consider this `fit` finished and skip its loop.
            counters = _compat.read_counters(self._trainer)
            _compat.load_counters(self._trainer, _compat.zeroed(counters))
        load_path(None)

    def check_new_run(self) -> None:
        """Raise ``UsageError`` if the path was withheld, but the run does not resume."""
        self._requested.check_new_run()

    def check_resume(self, initial_path: str | None, report: Callable[[str], None]) -> None:
        """Adopt the saved initial path, and raise ``UsageError`` if ``ckpt_path`` conflicts."""
        self.initial_path = initial_path
        path = self._requested.path
        # Other nodes may lack the files that rank 0 writes, and would report a false conflict. If
        # rank 0 raises, the agents stop all other ranks.
        if path is not None and self._trainer.is_global_zero:
            is_latest = self._files.is_latest(path)
            self._requested.check_resume(self.initial_path, is_latest=is_latest, report=report)
