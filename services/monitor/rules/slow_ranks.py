"""The alert rule for stragglers in restart mode.

Collectives give all ranks the same step time, so a straggler is the rank that spends much less time
in collectives than the others. The rule compares fractions of time that each rank has measured
itself, and never compares timestamps.
"""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Iterable, Mapping

from reknit._utils.formatting import format_names
from reknit.events import Waits
from reknit.events.heartbeats import WAIT_WINDOW_SECONDS, WAIT_WINDOWS
from reknit.job.status.alerts import AlertType
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View

from .rule import Rule
from .stragglers import median_without

# The alert is raised when the other ranks lose this fraction of their time to one rank.
RAISE_AT = 0.15
# An active alert uses this lower fraction, so that it does not flap.
CLEAR_AT = 0.08
# Seconds for which a problem must be absent before its alert is cleared.
RELEASE = 2 * WAIT_WINDOW_SECONDS


@dataclasses.dataclass(frozen=True, slots=True)
class Delay:
    """The time that the other ranks lose by waiting for one rank."""

    lost: float  # The fraction of their time that they lose, on average over all windows.
    least: float  # The same fraction in the window in which it is smallest.
    waiting: float  # The fraction of their time that they spend in collectives, for any reason.

    def exceeds(self, limit: float) -> bool:
        """Return whether the loss reaches a fraction of the time, and affects all windows."""
        return self.lost >= limit and self.least >= limit / 2


def find_delays(waits: Mapping[int, Waits]) -> dict[int, Delay]:
    """Return the delay that each rank causes, given the reports of the ranks.

    Both mappings are keyed by rank.

    Ranks that ran no collective in some window are left out, because they hang or do not take part
    in training.
    """
    windows = {}
    for rank, report in waits.items():
        if all(window.active for window in report.windows):
            windows[rank] = report.windows
    if len(windows) < 2:
        return {}

    # Each column holds one time window of all ranks. In each window, a rank delays its peers by the
    # amount by which their median waiting time exceeds its own.
    columns = list(zip(*windows.values(), strict=False))
    ordered = [sorted(window.waiting for window in column) for column in columns]
    delays = {}
    for rank, own in windows.items():
        others = [
            median_without(values, window.waiting)
            for values, window in zip(ordered, own, strict=False)
        ]
        lost = [waiting - window.waiting for waiting, window in zip(others, own, strict=False)]
        if rank == 0:  # Scripts evaluate and save on rank 0, so its additional pauses are intended.
            for index, column in enumerate(columns):
                paused = own[index].paused
                usual = median_without(sorted(window.paused for window in column), paused)
                lost[index] -= max(paused - usual, 0.0)
        delays[rank] = Delay(statistics.fmean(lost), min(lost), statistics.fmean(others))
    return delays


def _slow_ranks(view: View, now: float) -> Iterable[Finding]:
    """Report each node with a straggler.

    A slow node usually slows all of its ranks, which share one alert.
    """
    world = view.status.world
    if world is None or world.mode != "restart":
        return
    reports = {
        (heartbeat.worker, heartbeat.incarnation): heartbeat.waits
        for heartbeat in view.recent_heartbeats(now)
    }
    waits = {}
    for rank, member in enumerate(world.members):
        if report := reports.get((member.worker, member.incarnation)):
            waits[rank] = report

    delays = find_delays(waits)
    stragglers: dict[str, list[int]] = {}
    for rank, delay in delays.items():
        node = world.members[rank].node
        limit = CLEAR_AT if view.is_raised(AlertType.SLOW_RANK, node) else RAISE_AT
        if delay.exceeds(limit):
            stragglers.setdefault(node, []).append(rank)

    for node, ranks in stragglers.items():
        rank = max(ranks, key=lambda rank: (bool(waits[rank].stack), delays[rank].lost))
        delay = delays[rank]
        reason = (
            f"rank {rank} on {node} is slow: the other ranks spent {delay.lost:.0%} of the last "
            f"{WAIT_WINDOWS * WAIT_WINDOW_SECONDS:.0f} s waiting for it, "
            f"which is {delay.lost / delay.waiting:.0%} of their time in collectives"
        )
        others = [f"rank {other}" for other in ranks if other != rank]
        if others:
            reason += f"; also slow on this node: {format_names(others, 8)}"
        hint = (
            f"the stack shows where rank {rank} was most often found outside collectives; check "
            f"its data loading, its device and what else runs on {node}, or remove the node with "
            f"`reknit drain {node}`"
        )
        yield Finding(
            AlertType.SLOW_RANK, node, reason, hint, release=RELEASE, details=waits[rank].stack
        )


RULES = (Rule((AlertType.SLOW_RANK,), _slow_ranks, clears_at_end=True, heartbeat_seconds=0.0),)
