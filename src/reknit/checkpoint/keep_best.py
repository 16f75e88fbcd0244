"""Which checkpoint is the best by something that is measured of the model. Pure.

`--keep-best` says it as `min:val_loss` or `max:accuracy`; the name is that of a metric of `ring.evaluate`, alone or
behind the evaluation's own name, as in `val_loss` for the `loss` of `val`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from .manifest import Manifest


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
