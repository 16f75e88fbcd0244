"""The checkpoint policy: how often a run saves, and which checkpoints it keeps. All functions are pure.

The retention policy keeps the latest n checkpoints, the best one by `--keep-best`, and those that are protected with
`reknit checkpoints pin`. A checkpoint with NaN or Inf weights does not count toward n, and is kept only while it is the
latest of all.

Only checkpoints of the current run, and those that it was resumed from, are deleted. A new run under an old job name
therefore never deletes what an unrelated run saved.

The value of `--keep-best`, called `goal` here, has the form `min:val_loss` or `max:accuracy`. It names a metric of
`ring.evaluate`, optionally prefixed with the name of the evaluation: `val_loss` is the metric `loss` of the evaluation
`val`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence

from .lineage import group_lineages
from .manifest import Listed, Manifest
from .storage import StoragePath

MIN_INTERVAL = 10.0
"""The minimum number of seconds between two checkpoints that `--checkpoint-overhead` schedules."""


def interval_for_overhead(cost: float, share: float) -> float:
    """Return the seconds between checkpoints that limit saving to the fraction ``share`` of the training time.

    ``cost`` is the time that one checkpoint takes, in seconds. Returns 0 if ``share`` is 0.
    """
    return max(MIN_INTERVAL, round(cost / share, 1)) if share > 0 else 0.0


def metric_of(goal: str) -> str:
    """Return the metric name in a `--keep-best` value, such as `val_loss` for `min:val_loss`."""
    return goal.partition(":")[2]


def value_of(goal: str, evaluation: str, means: Mapping[str, float]) -> float | None:
    """Return the value of the `--keep-best` metric in an evaluation's results, or None if missing or not finite."""
    wanted = metric_of(goal)
    found = next((v for k, v in means.items() if wanted in (k, f"{evaluation}_{k}", f"{evaluation}/{k}")), math.nan)
    return found if wanted and math.isfinite(found) else None


def best(goal: str, manifests: Iterable[Manifest]) -> str:
    """Return the ID of the checkpoint with the best value of the `--keep-best` metric, or "" if none has a value.

    In case of a tie, the earliest checkpoint is selected.
    """
    metric, sign = metric_of(goal), -1 if goal.startswith("max:") else 1
    known = [(sign * m.measured[metric], m.number, m.checkpoint) for m in manifests if metric in m.measured]
    return min(known)[2] if known else ""


def find_deletable(
    listed: Sequence[Listed], *, run: str, keep: int, goal: str = ""
) -> tuple[tuple[StoragePath, Manifest, str], ...]:
    """Return `(directory, manifest, reason)` for each checkpoint that the retention policy may delete, oldest first.

    Args:
        listed: The job's checkpoints, latest first.
        run: The current run. Only its checkpoints and those that it was resumed from are considered.
        keep: Number of latest checkpoints to keep. At least one is kept.
        goal: The value of `--keep-best`. The best checkpoint by that metric is also kept.
    """
    keep = max(1, keep)
    own = [
        (item, item.manifest) for item in listed if item.manifest is not None and not item.problem and not item.foreign
    ]
    lineage = _lineage_checkpoints([manifest for _, manifest in own], run)
    own = [(item, manifest) for item, manifest in own if manifest.checkpoint in lineage]
    valid = [manifest.checkpoint for _, manifest in own if manifest.finite]
    kept = {manifest.checkpoint for _, manifest in own[:1]} | set(valid[:keep])
    kept.add(best(goal, [manifest for _, manifest in own if manifest.finite]))
    deletable = [
        (item.path, manifest, f"older than the latest {keep}" if manifest.finite else "its weights are not finite")
        for item, manifest in own
        if manifest.checkpoint not in kept and not item.pinned
    ]
    return tuple(reversed(deletable))


def find_dependent_run(listed: Sequence[Listed], checkpoint: str) -> str:
    """Return the ID of the run that could no longer be resumed if `checkpoint` were deleted, or "" if there is none."""
    own = [item.manifest for item in listed if item.manifest is not None and not item.problem]
    for lineage in group_lineages(own):
        if [one.checkpoint for one in own if one.finite and one.run in lineage.runs] == [checkpoint]:
            return lineage.run
    return ""


def _lineage_checkpoints(manifests: Sequence[Manifest], run: str) -> set[str]:
    parents = {manifest.checkpoint: manifest.parent for manifest in manifests}
    lineage: set[str] = set()
    for manifest in manifests:
        at = manifest.checkpoint if manifest.run == run else ""
        while at in parents and at not in lineage:
            lineage.add(at)
            at = parents[at]
    return lineage
