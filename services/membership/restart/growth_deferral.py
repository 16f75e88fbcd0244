"""Decides whether a job in restart mode postpones a restart that would admit waiting nodes.

Growth is deferred until the backoff of earlier resizes has expired (see `growth_backoff`), and
while more nodes keep arriving. All functions are pure, and all times are on the broker's clock.
"""

from __future__ import annotations

from collections.abc import Collection

from reknit.events import (
    GrowthDeferred,
    TargetsSet,
)
from reknit.services.membership.attempts import Attempt
from reknit.services.membership.quarantine import CLOCK_TOLERANCE
from reknit.services.membership.state import LogState

from .growth import arrival_window
from .growth_backoff import awaits_first_step, backoff_end, total_backoff

# A series of arrivals postpones growth for at most this many windows.
ARRIVAL_WINDOWS = 3


def deferral(
    log_state: LogState, attempt: Attempt, waiting: Collection[str], now: float
) -> GrowthDeferred | None:
    """Return why a running attempt does not restart for the waiting nodes yet, or ``None``."""
    if not waiting:
        return None
    if attempt.plan.is_active:
        return None  # A resize has already been requested or announced.
    if now < attempt.started_at - CLOCK_TOLERANCE:
        return None  # The broker's clock was set back.
    if log_state.growth.requested.intersection(waiting):
        return None  # A request to scale, restart or drain admits the nodes that were waiting then.

    nodes = tuple(sorted(waiting))
    if deferred := _deferral_for_backoff(log_state, attempt, nodes, now):
        return deferred
    return _deferral_for_arrivals(log_state, attempt, nodes, now)


def _deferral_for_backoff(
    log_state: LogState, attempt: Attempt, waiting: tuple[str, ...], now: float
) -> GrowthDeferred | None:
    """Defer growth until the job has trained for long enough to make up for its resizes."""
    backoff = total_backoff(log_state, log_state.growth)
    end = backoff_end(log_state, attempt)
    if backoff <= 0 or now >= end:
        return None

    duration = f"{backoff:.0f} s"
    until: float | None = end
    if awaits_first_step(log_state):
        duration = f"about {duration} after its next step"
        until = None
    reason = f"the job must train for {duration} to make up for its recent resizes (--grow-after)"
    return GrowthDeferred(log_state.run, attempt.generation, waiting, reason, until)


def _deferral_for_arrivals(
    log_state: LogState, attempt: Attempt, waiting: tuple[str, ...], now: float
) -> GrowthDeferred | None:
    """Defer growth while nodes keep arriving, unless the job could not use any more."""
    growth = log_state.growth
    if growth.arrivals is None or _is_full(log_state, len(attempt.nodes) + len(waiting)):
        return None

    first, latest = growth.arrivals
    window = arrival_window(log_state)
    until = min(latest + window, first + ARRIVAL_WINDOWS * window)
    if not latest - CLOCK_TOLERANCE <= now < until:
        return None
    reason = "more nodes may arrive, and one restart admits them all"
    return GrowthDeferred(log_state.run, attempt.generation, waiting, reason, until)


def deferral_of_targets(
    log_state: LogState, proposed: TargetsSet, now: float
) -> GrowthDeferred | None:
    """Return why the ranks of an earlier ``reknit scale`` do not move to new nodes yet, if so."""
    attempt = log_state.attempts.latest
    if attempt is None or not attempt.is_running:
        return None
    is_scaled_by_user = log_state.scale_request.workers is not None and not log_state.is_autoscaled
    if not is_scaled_by_user:
        return None
    keeps_all_nodes = log_state.targets.keys() <= proposed.targets.keys()
    if not log_state.targets or not keeps_all_nodes:
        return None  # The first targets and the removal of a node are not growth.
    return deferral(log_state, attempt, proposed.targets.keys() - log_state.targets.keys(), now)


def _is_full(log_state: LogState, nodes: int) -> bool:
    return nodes * log_state.settings.nproc_per_node >= log_state.max_active
