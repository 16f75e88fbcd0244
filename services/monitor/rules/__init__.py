"""The alert rules, grouped by topic.

A rule is a pure function that returns the conditions that hold now. To add one, declare its alert
in `AlertType` (`reknit/job/status/alerts.py`). Then write the function in one of these modules and
add it to that module's `RULES`.
"""

from . import (
    checkpoints,
    connectivity,
    failures,
    membership,
    numerical_faults,
    numerics,
    progress,
    resources,
    slow_ranks,
    stragglers,
)
from .rule import Rule

RULES: tuple[Rule, ...] = (
    *failures.RULES,
    *numerics.RULES,
    *numerical_faults.RULES,
    *membership.RULES,
    *progress.RULES,
    *stragglers.RULES,
    *slow_ranks.RULES,
    *checkpoints.RULES,
    *connectivity.RULES,
    *resources.RULES,
)
