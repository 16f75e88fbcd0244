"""Finds the model that a Trainer has saved, for the summary."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path, PurePosixPath

from reknit._utils.errors import ReknitError
from reknit.checkpoint.outputs.index import OutputIndex, checkpoint_step
from reknit.checkpoint.outputs.store import OutputStore
from reknit.checkpoint.storage import LISTING_TIMEOUT, call_within
from reknit.events import JobSubmitted, TrainerOutput

_WEIGHTS = ("model*.safetensors", "adapter_model.*", "pytorch_model*.bin")


@dataclasses.dataclass(frozen=True)
class TrainerResult:
    """What this node can see of a Trainer's files.

    Attributes:
        copy: The run's files in the job's directory, if it has copied them.
        model: The directory of the saved model, relative to a download or else to `output_dir`.
        is_visible: Whether a missing `model` means that the Trainer has saved none there.
    """

    copy: OutputIndex | None = None
    model: str | None = None
    is_visible: bool = False


def find_result(spec: JobSubmitted, job: str, output: TrainerOutput, since: float) -> TrainerResult:
    """Look at the copy, or else at the files in `output_dir` that are newer than a Unix time."""

    def find() -> TrainerResult:
        if copy := _read_copy(spec, job):
            return _find_in_copy(copy, output)
        root = Path(output.directory)
        files = [file for name in _WEIGHTS for up in ("", "*/") for file in root.glob(up + name)]
        paths = [os.path.relpath(file, root) for file in files if file.stat().st_mtime >= since]
        return TrainerResult(None, _select_model(paths, output), is_visible=root.is_dir())

    with suppress(OSError, ReknitError):
        return call_within(find, output.directory)
    return TrainerResult()


def has_incomplete_copy(spec: JobSubmitted, job: str, output: TrainerOutput) -> bool:
    """Return whether a run has started a copy, and is not known to have completed it."""
    try:
        copy = call_within(lambda: _read_copy(spec, job), spec.checkpoint_dir)
    except (OSError, ReknitError):
        return output.is_copied
    return copy is not None and not copy.is_complete


def _read_copy(spec: JobSubmitted, job: str) -> OutputIndex | None:
    if not spec.checkpoint_dir:
        return None
    store = OutputStore.of(spec.checkpoint_dir, job, spec.first_run or spec.run, LISTING_TIMEOUT)
    return next((index for index in store.read() if index.run == spec.run), None)


def _find_in_copy(copy: OutputIndex, output: TrainerOutput) -> TrainerResult:
    models = [
        (root, model)
        for name, root in copy.layout.items()
        if (model := _select_model(copy.directories[name], output))
    ]
    saved = [(root, model) for root, model in models if checkpoint_step(f"{model}/") is None]
    candidates = [str(Path(root, model)) for root, model in saved or models]
    if len(candidates) > 1:  # The script has several results.
        return TrainerResult(copy)
    return TrainerResult(copy, next(iter(candidates), None), is_visible=True)


def _select_model(paths: Iterable[str], output: TrainerOutput) -> str | None:
    """Prefer what the script has saved, then the best checkpoint, and then the latest one."""

    def preference(directory: str) -> tuple[bool, bool, int, int]:
        step = checkpoint_step(f"{directory}/")
        is_best = directory == Path(output.best_checkpoint).name
        return step is None, is_best, step or 0, -len(directory)

    files = map(PurePosixPath, sorted(paths))
    directories = [str(file.parent) for file in files if any(map(file.match, _WEIGHTS))]
    return max(directories, key=preference, default=None)
