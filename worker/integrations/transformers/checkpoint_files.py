"""The checkpoint directories that a Trainer writes itself."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path


def is_latest(path: Path, output_dir: Path) -> bool:
    """Return whether a checkpoint is the latest by step or by time.

    A script may skip incomplete checkpoints.
    """
    steps = {
        directory.resolve(): int(number)
        for directory in output_dir.glob("checkpoint-*")
        if (number := directory.name.removeprefix("checkpoint-")).isdecimal()
    }
    path = path.resolve()
    if path not in steps:
        return False
    # The Trainer writes this file last.
    others = [
        directory
        for directory in steps
        if directory != path and (directory / "trainer_state.json").exists()
    ]
    has_highest_step = all(steps[other] < steps[path] for other in others)
    return has_highest_step or all(other.stat().st_mtime < path.stat().st_mtime for other in others)


def remove_temporary_files(output_dir: Path) -> None:
    """Remove the files that safetensors was writing when a rank was killed, which a repeated save would leave."""
    with suppress(OSError):  # A resume from memory must not depend on this storage.
        for path in output_dir.glob("checkpoint-*/.tmp??????"):
            path.unlink(missing_ok=True)
