"""Protects a Trainer's files while a worker repeats the setup of the main process.

That setup may empty ``output_dir``, although the training still needs its best model.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from reknit.config.child_process_env import worker_context
from reknit.worker.process.script_misuse import print_notice

_PATTERN = "checkpoint-*"


def keep(output_dir: Path) -> None:
    """Create hard links to the files of ``output_dir`` next to it.

    Earlier links remain, because the setup may already be running when a second successor restarts.
    """
    kept = _kept_directory(output_dir)
    is_first = not kept.exists()
    try:
        shutil.copytree(output_dir, kept, symlinks=True, copy_function=_link, dirs_exist_ok=True)
    except OSError as error:
        if not is_first:
            return
        shutil.rmtree(kept, ignore_errors=True)
        print_notice(f"warning: failed to protect the files in {output_dir}: {error}")


def restore(output_dir: Path) -> None:
    """Remove the links of `keep`, or move them back if the setup has deleted all checkpoints."""
    kept = _kept_directory(output_dir)
    checkpoints = list(kept.glob(_PATTERN))
    if not any((output_dir / checkpoint.name).exists() for checkpoint in checkpoints):
        for path in kept.glob("*"):
            if not (output_dir / path.name).exists():
                path.rename(output_dir / path.name)
    shutil.rmtree(kept, ignore_errors=True)


def _link(source: str, target: str) -> None:
    new = Path(f"{target}.{os.getpid()}")
    new.hardlink_to(source)
    new.replace(target)
    new.unlink(missing_ok=True)  # A rename keeps both names if they refer to the same file.


def _kept_directory(output_dir: Path) -> Path:
    context = worker_context()
    return output_dir.parent / f".{output_dir.name}-{context.first_run or context.run}"
