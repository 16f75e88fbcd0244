"""Protects a Trainer's checkpoints while a worker repeats the setup of the main process.

That setup may empty ``output_dir``, although the training still needs its best model.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.worker.process.script_misuse import print_notice

_PATTERN = "checkpoint-*"


def keep(output_dir: Path) -> None:
    """Create hard links to the checkpoints next to ``output_dir``."""
    kept = _kept_directory(output_dir)
    try:
        for checkpoint in output_dir.glob(_PATTERN):
            shutil.rmtree(kept / checkpoint.name, ignore_errors=True)
            shutil.copytree(checkpoint, kept / checkpoint.name, copy_function=os.link)
    except OSError as error:
        shutil.rmtree(kept, ignore_errors=True)
        print_notice(f"warning: failed to protect the checkpoints in {output_dir}: {error}")


def restore(output_dir: Path) -> None:
    """Remove the links of `keep`, or move them back if the setup has deleted all the originals."""
    kept = _kept_directory(output_dir)
    checkpoints = list(kept.glob(_PATTERN))
    if not any((output_dir / checkpoint.name).exists() for checkpoint in checkpoints):
        for checkpoint in checkpoints:
            checkpoint.rename(output_dir / checkpoint.name)
    shutil.rmtree(kept, ignore_errors=True)


def _kept_directory(output_dir: Path) -> Path:
    context = from_env(WORKER, WorkerContext)
    return output_dir.parent / f".{output_dir.name}-{context.first_run or context.run}"
