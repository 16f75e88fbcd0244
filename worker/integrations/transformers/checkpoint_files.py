"""The checkpoint directories that a Trainer writes itself."""

from __future__ import annotations

import functools
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from transformers import trainer_utils

from reknit.worker.integrations.own_checkpoints import report_later_checkpoint


class CheckpointRotation:
    """Exempts the checkpoints that are ahead of the Trainer from ``save_total_limit``.

    The Trainer deletes by modification time, so a repeated save of step 20 would delete step 60.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._later_steps: dict[Path, int] = {}
        self._postponed: Callable[[], None] | None = None

    def protect_later(self, report: Callable[[str], None]) -> None:
        """Find the checkpoints after the step at which training starts, and report the latest."""
        start = self._trainer.state.global_step
        with suppress(OSError):  # A resume from memory must not depend on this storage.
            steps = _steps_by_directory(Path(self._trainer.args.output_dir))
            self._later_steps = {path: step for path, step in steps.items() if step > start}
            if complete := list(filter(_is_complete, self._later_steps)):
                latest = max(complete, key=lambda path: steps[path])
                report_later_checkpoint(start, str(latest), report)

    def rotate(self, original: Callable[..., None], output_dir: str, **options: Any) -> None:
        """Replace ``rotate_checkpoints``, which the Trainer calls after each save."""
        if output_dir != self._trainer.args.output_dir:  # A callback may run another Trainer.
            original(output_dir, **options)
            return

        step = self._trainer.state.global_step
        current = Path(output_dir, f"checkpoint-{step}").resolve()
        with suppress(OSError):
            os.utime(current)  # Overwriting its files does not make a directory the newest.

        later = {path for path, saved_step in self._later_steps.items() if saved_step > step}
        limit = options["save_total_limit"] or 0
        if not later or limit <= 0:
            self._postponed = None
            original(output_dir, **options)
            return

        self._postponed = functools.partial(original, output_dir, **options)
        kept = {current}
        if best := options["best_model_checkpoint"]:
            kept.add(Path(best).resolve())
        for name in reversed(trainer_utils.sort_checkpoints(output_dir, use_mtime=True)):
            path = Path(name).resolve()
            if path in later or path in kept:
                continue
            if len(kept) < limit:
                kept.add(path)
            else:
                shutil.rmtree(name, ignore_errors=True)

    def finish(self) -> None:
        """Apply the limit to the checkpoints beyond the last step, which another run has left."""
        if self._postponed is not None:
            self._postponed()


def is_latest(path: Path, output_dir: Path) -> bool:
    """Return whether a checkpoint is the latest by step or by time.

    A script that searches for its latest checkpoint may sort by either, and may skip incomplete
    checkpoints. The result of any such search counts as the latest.
    """
    steps = _steps_by_directory(output_dir)
    path = path.resolve()
    if path not in steps:
        return False

    # Only complete checkpoints compete.
    others = [directory for directory in steps if directory != path and _is_complete(directory)]
    if all(steps[other] < steps[path] for other in others):
        return True
    return all(other.stat().st_mtime < path.stat().st_mtime for other in others)


def _is_complete(directory: Path) -> bool:
    return (directory / "trainer_state.json").exists()  # The Trainer writes this file last.


def _steps_by_directory(output_dir: Path) -> dict[Path, int]:
    steps = {}
    for directory in output_dir.glob("checkpoint-*"):
        suffix = directory.name.removeprefix("checkpoint-")
        if suffix.isdecimal():
            steps[directory.resolve()] = int(suffix)
    return steps


def remove_temporary_files(output_dir: Path) -> None:
    """Remove the files that safetensors was writing when a rank was killed.

    A repeated save would not replace them.
    """
    with suppress(OSError):  # A resume from memory must not depend on this storage.
        for path in output_dir.glob("checkpoint-*/.tmp??????"):
            path.unlink(missing_ok=True)
