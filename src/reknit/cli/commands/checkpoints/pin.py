"""`reknit checkpoints pin` and `unpin`: retention leaves a pinned checkpoint alone."""

from __future__ import annotations

from pathlib import Path

from reknit.checkpoint.find_by_name import LATEST, look
from reknit.checkpoint.manifest import MANIFEST, PIN
from reknit.cli.app import verb
from reknit.launcher import output
from reknit.runtime.atomic_file import sync_directory
from reknit.runtime.errors import UsageError

from .checkpoint_argument import Finder, WhichArgument, of_job


@verb
@of_job
def pin(place: Finder, checkpoint: WhichArgument = LATEST) -> None:
    """Keep a checkpoint, whatever --keep says."""
    _mark(checkpoint, place, pinned=True)


@verb
@of_job
def unpin(place: Finder, checkpoint: WhichArgument) -> None:
    """Let a checkpoint go when its time has come."""
    _mark(checkpoint, place, pinned=False)


def _mark(said: str, place: Finder, *, pinned: bool) -> None:
    found = look(said, place)
    if found.manifest is None:
        raise UsageError(f"{found.path} cannot be pinned: {found.problem}")
    if pinned:
        (found.path / PIN).write_bytes(b"")
        if not (found.path / MANIFEST).exists():
            (found.path / PIN).unlink(missing_ok=True)
            raise UsageError(f"{found.manifest.checkpoint} was removed in this moment: it is not kept")
    else:
        (found.path / PIN).unlink(missing_ok=True)
    if isinstance(found.path, Path):
        sync_directory(found.path)
    at = found.manifest
    output.note(f"{at.checkpoint} (step {at.step}) is {'' if pinned else 'no longer '}kept, whatever --keep says")
