"""Protects the checkpoints that a Trainer writes itself against repeated and skipped steps."""

from __future__ import annotations

import functools
import inspect
import os
import shutil
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any

import xxhash
from transformers import trainer_utils
from transformers.trainer import TRAINER_STATE_NAME

from reknit._utils.assignment import assigned
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import worker_context
from reknit.events import TrainerOutput
from reknit.worker.integrations.trainers import RequestedCheckpoint, report_later_checkpoint
from reknit.worker.process import input_record
from reknit.worker.state.output import copier

RESUME_ARGUMENT = "resume_from_checkpoint"
# The Trainer starts in mid-epoch only if it has a checkpoint path. It finds no files in this one.
NO_CHECKPOINT = "/dev/null"

# The directories from which the trainings of this process load their best models. A Trainer loads
# that model again when a restart skips its finished training.
_best_model_directories: set[Path] = set()


def request_checkpoint(
    trainer: Any,
    train: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    *,
    is_withheld: bool,
) -> tuple[RequestedCheckpoint, Callable[[], Any]]:
    """Return the checkpoint that a call of ``train`` selects, and the call to make instead."""
    is_positional = args and _takes_checkpoint_first(train)
    path = args[0] if is_positional else kwargs.get(RESUME_ARGUMENT)
    if is_withheld and is_positional:
        args = (None, *args[1:])
    elif is_withheld and path:
        kwargs[RESUME_ARGUMENT] = None
    if path is True:
        directory = trainer.args.output_dir
        path = trainer_utils.get_last_checkpoint(directory) if Path(directory).is_dir() else None
    requested = RequestedCheckpoint(RESUME_ARGUMENT, path, is_withheld=is_withheld)
    return requested, functools.partial(train, *args, **kwargs)


def _takes_checkpoint_first(train: Callable[..., Any]) -> bool:
    """Return whether ``train``, which a subclass may override, takes the checkpoint first."""
    first = next(iter(inspect.signature(train).parameters.values()), None)
    if first is None:
        return False
    return first.name == RESUME_ARGUMENT or first.kind is first.VAR_POSITIONAL


class CheckpointFiles:
    """The ``output_dir`` of one training. A resume from memory also works if it is unreadable."""

    def __init__(
        self, trainer: Any, report: Callable[[str], None], publish: Callable[[TrainerOutput], None]
    ) -> None:
        self._trainer = trainer
        self._report = report
        self._publish = publish
        self._directory = directory = Path(trainer.args.output_dir).absolute()
        self._later_steps: dict[Path, int] = {}
        self._rotate: Callable[[], None] = lambda: None  # The Trainer's own latest rotation.
        self._is_postponed = False
        self._confirm_role: Callable[[], None] = lambda: None
        if directory in _best_model_directories and trainer.args.save_strategy != "no":
            report(
                "warning: this training may replace the best checkpoint of an earlier one in "
                f"{directory}, and a restart would then fail; give each training its own output_dir"
            )
        if trainer.args.load_best_model_at_end:
            _best_model_directories.add(directory)

    def is_latest(self, name: str) -> bool:
        """Return whether a script's search for its latest checkpoint could find this one.

        Such a search may sort by step or by time, and may skip incomplete checkpoints.
        """
        steps = _steps(self._directory)
        path = Path(name).resolve()
        step = steps.pop(path, None)
        if step is None:
            return False
        others = list(filter(_is_complete, steps))
        if all(steps[other] < step for other in others):
            return True
        return all(other.stat().st_mtime < path.stat().st_mtime for other in others)

    def remove_temporary_files(self) -> None:
        """Remove what safetensors was writing at a kill, which a repeated save does not replace."""
        with suppress(OSError):
            for path in self._directory.glob("checkpoint-*/.tmp??????"):
                if not path.parent.is_symlink():  # Another training may be writing there.
                    path.unlink(missing_ok=True)

    def protect_later(self) -> None:
        """Exempt the checkpoints that are ahead of the Trainer from ``save_total_limit``.

        The Trainer deletes by modification time, so repeating the save of step 20 would delete 60.
        """
        start = self._trainer.state.global_step
        with suppress(OSError):
            later = {path: step for path, step in _steps(self._directory).items() if step > start}
            self._later_steps = later
            if complete := list(filter(_is_complete, later)):
                latest = max(complete, key=lambda path: later[path])
                report_later_checkpoint(start, str(latest), self._report)

    def confirming_role(self, confirm: Callable[[], None]) -> AbstractContextManager[None]:
        """Delete checkpoints in this context only after ``confirm`` has returned.

        During a long save, a successor may have written newer checkpoints, or a better one.
        """
        return assigned(self, "_confirm_role", confirm)

    def report_output(self, total_steps: int, *, has_ended: bool) -> None:
        """Publish where the Trainer writes its result, for the run's summary."""
        context, trainer = worker_context(), self._trainer
        loads_best = has_ended and trainer.args.load_best_model_at_end
        best = trainer.state.best_model_checkpoint if loads_best else None
        paths = (os.fsencode(path) for path in (self._directory, best or ""))
        directory, best = (path.decode(errors="backslashreplace") for path in paths)
        if input_record.current:
            input_record.current.record_output(str(self._directory))
        is_copied = copier.current is not None
        self._publish(
            TrainerOutput(context.run, context.node, directory, best, total_steps, is_copied)
        )

    def rotate(self, original: Callable[..., None], output_dir: str, **options: Any) -> None:
        """Replace ``rotate_checkpoints``, which the Trainer calls after each save."""
        if output_dir != self._trainer.args.output_dir:  # A callback may run another Trainer.
            original(output_dir, **options)
            return

        self._confirm_role()
        step = self._trainer.state.global_step
        current = Path(output_dir, f"checkpoint-{step}").resolve()
        with suppress(OSError):
            os.utime(current)  # Overwriting its files does not make a directory the latest.

        later = {path for path, saved_step in self._later_steps.items() if saved_step > step}
        limit = options["save_total_limit"] or 0
        self._rotate = functools.partial(original, output_dir, **options)
        self._is_postponed = bool(later) and limit > 0
        if not self._is_postponed:
            self._rotate()
            return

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

    def finish(self, *, has_fetched: bool) -> None:
        """Apply the limit to a downloaded checkpoint, and to those beyond the last step."""
        if self._is_postponed or has_fetched:
            self._rotate()

    def identify_best(self, expected: str | None) -> str | None:
        """On rank 0, check and return a digest of what ``load_best_model_at_end`` will load."""
        trainer = self._trainer
        path = trainer.state.best_model_checkpoint
        if not (path and trainer.args.load_best_model_at_end and trainer.is_world_process_zero()):
            return None
        try:
            digest = xxhash.xxh3_64_hexdigest(Path(path, TRAINER_STATE_NAME).read_bytes())
        except FileNotFoundError:
            digest = None
        if expected and digest != expected:
            raise UsageError(
                f"failed to load the best model of a finished training, because {path} was "
                "replaced or deleted",
                hint="restore that directory, or give each training its own output_dir and start a "
                "new run with --resume never",
            )
        return digest

    def missing_best(self, *, has_ended: bool) -> str | None:
        """On rank 0, return a missing best checkpoint, unless a repeated step will replace it."""
        state = self._trainer.state
        best = state.best_model_checkpoint
        with suppress(OSError):
            if state.is_world_process_zero and best and not Path(best).exists():
                # The directory is not the current `output_dir` if its name contains the time.
                steps = _steps(Path(best).parent).values()
                if has_ended or max(steps, default=0) <= state.global_step:
                    return str(best)
        return None


def _steps(directory: Path) -> dict[Path, int]:
    return {
        path.resolve(): int(suffix)
        for path in directory.glob("checkpoint-*")
        if (suffix := path.name.removeprefix("checkpoint-")).isdecimal()
    }


def _is_complete(checkpoint: Path) -> bool:
    return Path(checkpoint, TRAINER_STATE_NAME).exists()  # The Trainer writes this file last.
