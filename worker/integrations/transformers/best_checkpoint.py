"""Protects the checkpoint that ``load_best_model_at_end`` reads.

The Trainer reads it again when a restart skips the finished training.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import xxhash
from transformers.trainer import TRAINER_STATE_NAME

from reknit._utils.errors import UsageError

_REMEDY = "give each training its own output_dir"
_claimed: set[Path] = set()
"""The output directories from which the trainings of this process load their best models."""


def claim_directory(args: Any, report: Callable[[str], None]) -> None:
    """Warn if the training that is starting could replace the best checkpoint of an earlier one."""
    directory = Path(args.output_dir).absolute()
    if directory in _claimed and args.save_strategy != "no":
        report(
            "warning: this training may replace the best checkpoint of an earlier one in "
            f"{directory}, and a restart would then fail; {_REMEDY}"
        )
    if args.load_best_model_at_end:
        _claimed.add(directory)


def identify(trainer: Any, *, expected: str | None) -> str | None:
    """Return a digest of the logs in the checkpoint that the Trainer is about to load.

    Only the rank that wrote the checkpoint has a result.

    Raises:
        UsageError: If the digest is not the ``expected`` one.
    """
    path = trainer.state.best_model_checkpoint
    if path is None or not trainer.args.load_best_model_at_end:
        return None
    if not trainer.is_world_process_zero():
        return None

    try:
        digest = xxhash.xxh3_64_hexdigest(Path(path, TRAINER_STATE_NAME).read_bytes())
    except FileNotFoundError:
        digest = None
    if expected is not None and digest != expected:
        raise UsageError(
            f"failed to load the best model of a finished training, because {path} was replaced "
            "or deleted",
            hint=f"restore that directory, or {_REMEDY} and start a new run with --resume never",
        )
    return digest
