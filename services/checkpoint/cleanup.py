"""Removes abandoned and expired checkpoints from a directory or an object store."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Collection

from reknit.checkpoint.commit import make_durable
from reknit.checkpoint.delete import delete, remove_directory, tidy
from reknit.checkpoint.manifest import PIN, Manifest, list_manifests, parse_directory
from reknit.checkpoint.policy import expendable
from reknit.checkpoint.storage import Folder
from reknit.runtime.errors import CheckpointError


@dataclasses.dataclass(frozen=True, slots=True)
class Swept:
    """What a sweep did and found."""

    deleted: tuple[tuple[str, str], ...] = ()  # (id, reason) of each committed checkpoint that was deleted
    # manifests of checkpoints that count as given up, but are complete: the service was killed between manifest and
    # announcement.
    found: tuple[Manifest, ...] = ()


def sweep(
    root: Folder,
    job: str,
    run: str,
    *,
    keep: int,
    given_up: Collection[str] = (),
    kept: Collection[str] = (),
    goal: str = "",
) -> Swept:
    """Remove what given-up checkpoints left behind, and what retention lets go.

    That is all but the `keep` newest of the run and the best by `goal`.

    `kept`: ids of committed checkpoints that the log does not call deleted; one without a manifest was being deleted
    when the service was killed, and that is finished.
    """
    try:
        directories = {parsed[1]: path for path in (root / job).iterdir() if (parsed := parse_directory(path.name))}
    except FileNotFoundError:
        return Swept()
    listed = list_manifests(root, job)
    whole = {parsed[1] for item in listed if (parsed := parse_directory(item.path.name))}
    for checkpoint in (directories.keys() - whole) & {*given_up, *kept}:
        tidy(directories[checkpoint], frozenset())
        remove_directory(directories[checkpoint])
    deleted = [(checkpoint, "its files are gone") for checkpoint in kept if checkpoint not in whole]
    going = expendable(listed, run=run, keep=keep, goal=goal)
    if going or given_up:
        for item in listed[:keep]:
            if item.manifest is not None and not item.problem:
                make_durable(item.path, item.manifest)
    for path, manifest, reason in going:
        if (path / PIN).exists():  # since it was listed
            continue
        with contextlib.suppress(CheckpointError):  # another service of the same job was faster
            delete(path)
        deleted.append((manifest.checkpoint, reason))
    gone = {checkpoint for checkpoint, _ in deleted}
    own = [item.manifest for item in listed if item.manifest is not None and not item.problem]
    found = tuple(m for m in own if m.checkpoint in given_up and m.checkpoint not in gone)
    return Swept(tuple(deleted), found)
