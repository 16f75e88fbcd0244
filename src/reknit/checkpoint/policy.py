"""The checkpoint policy: how often a run saves, and which checkpoints it keeps. All functions are pure.

Retention keeps the latest n checkpoints, the best one by `--keep-best`, and pinned ones. A checkpoint with NaN or Inf
weights does not count toward n, and is kept only while it is the latest of all.

Retention considers only the current run's lineage: the run and the checkpoints that it descends from. A new run under
an old job name therefore never deletes what an earlier run saved.

The *goal* of `--keep-best` has the form `min:val_loss` or `max:accuracy`. It names a metric of `ring.evaluate`,
optionally prefixed with the name of the evaluation: `val_loss` is the metric `loss` of the evaluation `val`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence

from .lineage import lines
from .manifest import Listed, Manifest
from .storage import Folder

SHORTEST = 10.0
"""The minimum number of seconds between two checkpoints whose interval is derived from their cost."""


def interval_for_overhead(cost: float, share: float) -> float:
    """Return the interval at which checkpoints of ``cost`` seconds take ``share`` of the time, or 0 if unset."""
    return max(SHORTEST, round(cost / share, 1)) if share > 0 else 0.0


def metric_of(goal: str) -> str:
    """Return the name in a goal."""
    return goal.partition(":")[2]


def value_of(goal: str, evaluation: str, means: Mapping[str, float]) -> float | None:
    """Return what an evaluation of this name says of the goal, None if nothing that can be compared."""
    wanted = metric_of(goal)
    found = next((v for k, v in means.items() if wanted in (k, f"{evaluation}_{k}", f"{evaluation}/{k}")), math.nan)
    return found if wanted and math.isfinite(found) else None


def best(goal: str, manifests: Iterable[Manifest]) -> str:
    """Return the id of the best one, the earliest of equals; empty if it was measured of none."""
    metric, sign = metric_of(goal), -1 if goal.startswith("max:") else 1
    known = [(sign * m.measured[metric], m.number, m.checkpoint) for m in manifests if metric in m.measured]
    return min(known)[2] if known else ""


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
