"""Computes for how long a job in restart mode must train before it restarts to use more nodes.

Each second that a resize costs adds ``--grow-after`` seconds to a *backoff*, which
only training reduces. For example, with ``--grow-after 10``::

      0 s  The ranks stop in order to admit a node.
      5 s  The new ranks start, so the downtime is 5 s.
     20 s  They report a step, so the setup is 15 s. The backoff is 10 * (5 + 15) = 200 s.
    220 s  The backoff has expired, and the job may grow again.
    300 s  A node is lost. The backoff is -80 s, a credit toward the cost of this resize.

A restart that admits nodes discards any credit.

An *attempt* is one launch of all ranks. `growth` records the measurements that these pure functions
use. All times are on the broker's clock.
"""

from __future__ import annotations

from reknit.services.membership.attempts import Attempt
from reknit.services.membership.growth_state import Growth
from reknit.services.membership.state import LogState

# The highest cost in seconds that counts. It exceeds the default timeouts of torch's collectives.
MAX_COST = 3600.0
# A script with `reknit.State` reduces the backoff only after it has reported its first step. Until
# then, the longest setup that counts is assumed. A missing report thus cannot block growth
# forever.
_FIRST_STEP_TIMEOUT = MAX_COST
# Limits `Growth.cost_factor` to 2**12 = 4096, at which a cost of one second exceeds `MAX_COST`.
_MAX_DOUBLINGS = 12


def total_backoff(log_state: LogState, growth: Growth) -> float:
    """Return the seconds that the latest attempt must train before growth; possibly negative.

    This is the remainder from earlier attempts, plus the backoff for the resize that has started
    the latest attempt.
    """
    cost = growth.downtime + growth.setup_seconds if growth.follows_resize else 0.0
    return min(
        growth.carried_backoff + log_state.settings.grow_after * cost * growth.cost_factor,
        log_state.settings.grow_after * MAX_COST,
    )


def backoff_end(log_state: LogState, attempt: Attempt) -> float:
    """Return the time from which a running attempt may restart in order to grow."""
    growth = log_state.growth
    backoff = total_backoff(log_state, growth)
    if backoff <= 0:
        return attempt.started_at
    setup_seconds = _FIRST_STEP_TIMEOUT if awaits_first_step(log_state) else growth.setup_seconds
    return attempt.started_at + setup_seconds + backoff


def awaits_first_step(log_state: LogState) -> bool:
    """Return whether the latest attempt is expected to report a first step, but has not yet."""
    return log_state.attempts.uses_state and not log_state.growth.has_stepped


def next_cost_factor(growth: Growth, previous: Attempt) -> int:
    """Return the multiple of the next attempt's cost that counts toward the backoff.

    Ranks can reject a size temporarily, and the rejection may expire with the next step. Doubling
    the cost keeps the job from retrying the same growth at a constant rate.
    """
    return 1 if previous.rejection is None else 1 << growth.rejections


def count_rejections(growth: Growth, previous: Attempt) -> int:
    """Count the attempts whose ranks have rejected their world size since the job last grew."""
    if previous.rejection is not None:
        return min(growth.rejections + 1, _MAX_DOUBLINGS)
    has_trained_with_new_node = bool(growth.new_nodes) and growth.has_stepped
    if has_trained_with_new_node:
        return 0
    return growth.rejections
