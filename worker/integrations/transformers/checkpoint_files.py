"""The checkpoint directories that a Trainer writes itself."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path


def is_latest(path: Path, output_dir: Path) -> bool:
    """Return whether a checkpoint is the latest by step or by time.

    A script that searches for its latest checkpoint may sort by either, and may skip incomplete
    checkpoints. The result of any such search counts as the latest.
    """
    steps = _steps_by_directory(output_dir)
    path = path.resolve()
    if path not in steps:
        return False

    # Only complete checkpoints compete. The Trainer writes `trainer_state.json` last.
    others = [
        directory
        for directory in steps
        if directory != path and (directory / "trainer_state.json").exists()
    ]
    if all(steps[other] < steps[path] for other in others):
        return True
    return all(other.stat().st_mtime < path.stat().st_mtime for other in others)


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
