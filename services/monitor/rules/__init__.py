"""All rules, one family a file. A rule looks at the view and says what is true now; it remembers nothing."""

from __future__ import annotations

from . import (
    checkpoints,
    failures,
    losses_and_joins,
    missed_heartbeats,
    non_finite_loss,
    progress,
    replica_divergence,
    stragglers,
    unreachable_nodes,
)
from .rule import Rule

RULES: tuple[Rule, ...] = (
    *failures.RULES,
    *replica_divergence.RULES,
    *non_finite_loss.RULES,
    *losses_and_joins.RULES,
    *progress.RULES,
    *stragglers.RULES,
    *checkpoints.RULES,
    *missed_heartbeats.RULES,
    *unreachable_nodes.RULES,
)
