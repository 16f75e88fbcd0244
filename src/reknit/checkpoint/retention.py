"""Which checkpoints are kept and which may go. Pure: it sees manifests only, and names only manifests.

A checkpoint goes when it belongs to the line of the present run and nothing keeps it: it is not among the newest n of
that line, not the best of it by what is measured, not pinned. One whose weights are NaN or Inf takes no place of a
sound one: of those only the newest stays, and only while it is the newest of all.

The line is the run itself and the checkpoints it descends from: a fresh run under an old name never deletes what the
run before it saved, and no foreign directory takes one of the n places.
"""

from __future__ import annotations

from collections.abc import Sequence

from .keep_best import best
from .lineage import lines
from .manifest import Listed, Manifest
from .storage_interface import Folder


def expendable(
    listed: Sequence[Listed], *, run: str, keep: int, goal: str = ""
) -> tuple[tuple[Folder, Manifest, str], ...]:
    """Return (directory, manifest, reason) of what may be deleted, oldest first; never the newest of the run's line.

    `listed`: the job's checkpoints, newest first; `keep`: how many of the newest stay, one at least; `goal`: the best
    one by this stays too.
    """
    keep = max(1, keep)
    own = [
        (item, item.manifest) for item in listed if item.manifest is not None and not item.problem and not item.foreign
    ]
    line = _line([manifest for _, manifest in own], run)
    own = [(item, manifest) for item, manifest in own if manifest.checkpoint in line]
    sound = [manifest.checkpoint for _, manifest in own if manifest.finite]
    stay = {manifest.checkpoint for _, manifest in own[:1]} | set(sound[:keep])
    stay.add(best(goal, [manifest for _, manifest in own if manifest.finite]))
    going = [
        (item.path, manifest, f"older than the newest {keep}" if manifest.finite else "its weights are not finite")
        for item, manifest in own
        if manifest.checkpoint not in stay and not item.pinned
    ]
    return tuple(reversed(going))


def last_of(listed: Sequence[Listed], checkpoint: str) -> str:
    """Return the run that has no other sound checkpoint to go on from than this one; empty if there is none."""
    own = [item.manifest for item in listed if item.manifest is not None and not item.problem]
    for line in lines(own):
        if [one.checkpoint for one in own if one.finite and one.run in line.runs] == [checkpoint]:
            return line.run
    return ""


def _line(manifests: Sequence[Manifest], run: str) -> set[str]:
    parents = {manifest.checkpoint: manifest.parent for manifest in manifests}
    line: set[str] = set()
    for manifest in manifests:
        at = manifest.checkpoint if manifest.run == run else ""
        while at in parents and at not in line:
            line.add(at)
            at = parents[at]
    return line
