"""Selects the directories that a copy covers: each ``output_dir``, and those of saved models."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import wrapt

from reknit.checkpoint.storage import is_address
from reknit.config.child_process_env import WorkerContext, worker_context
from reknit.config.home import Home
from reknit.worker.process import script_runner
from reknit.worker.process.script_misuse import warn_once
from reknit.worker.state.output import copier
from reknit.worker.state.output.copier import Copier
from reknit.worker.state.output.local_files import LocalFiles
from reknit.worker.state.output.mirror import Directory

from .output_location import OutputLocation

_SAVING_CLASSES = (
    ("transformers", "PreTrainedModel"),
    ("transformers", "PreTrainedTokenizerBase"),  # It writes from native code.
    ("peft", "PeftModel"),
)


def find_directory(
    used: Copier, path: str, own: OutputLocation, context: WorkerContext, *, is_new_run: bool
) -> Directory:
    """Return the ``output_dir`` of an earlier training with this path, or else a new one."""
    name = os.path.normpath(path)
    for directory in used.directories:
        if directory.name == name and directory.local.has_trainer:
            return directory
    local = LocalFiles(Path(name), script_runner.started, _private(context), is_new_run=is_new_run)
    return Directory(name, own.device if own.is_on_disk else "shared", local)


def _private(context: WorkerContext) -> list[Path]:
    home = Home.at(os.environ.get("REKNIT_HOME", ""))
    private = [home.root, home.fallback.root]
    if not is_address(root := context.checkpoint_dir):
        private += [Path(root), Path(root, context.job)]
    return private


def announce(used: Copier, local: LocalFiles) -> None:
    """Print once that a directory is copied."""
    notice = f"the files that the run writes to {local.root} are copied to {used.mirror.location}"
    if local.has_trainer and local.has_other_files:
        notice += (
            "; that directory contains the working directory, so this covers only what the "
            "Trainer saves, and what its process writes with open(), torch or safetensors"
        )
    warn_once(notice, notice)


def cover_saved_models() -> None:
    """Make the copy cover each later ``save_pretrained`` of a model or a tokenizer."""
    for module, name in _SAVING_CLASSES:
        if module in sys.modules:
            wrapt.wrap_function_wrapper(module, f"{name}.save_pretrained", _save_pretrained)


def _save_pretrained(
    original: Callable[..., Any], _model: object, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Any:
    with saving_model(args[0] if args else kwargs.get("save_directory", ".")):
        return original(*args, **kwargs)


@contextmanager
def saving_model(path: str | os.PathLike[str]) -> Iterator[None]:
    """Make the copy cover a directory in which this context saves a model, if it is on a disk."""
    used, context = copier.current, worker_context()
    assert used
    target = Path(path).resolve()
    directory = next(
        (each for each in used.directories if target.is_relative_to(each.local.root)), None
    )
    if directory is None:
        # The directory may not exist yet.
        existing = next(each for each in (target, *target.parents) if each.exists())
        own = OutputLocation.of(str(existing), context.node)
        if not own.is_on_disk:
            yield
            return
        private = [*_private(context), *(each.local.root for each in used.directories)]
        local = LocalFiles(
            target, script_runner.started, private, is_new_run=False, has_trainer=False
        )
        directory = Directory(os.path.normpath(path), own.device, local)
        announce(used, local)
        used.include(directory)
    with directory.local.saving_to(target):
        yield
    if not directory.local.has_trainer:
        used.update_during_training()
