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
RELEASE_SECONDS = 2 * WAIT_WINDOW_SECONDS


@dataclasses.dataclass(frozen=True, slots=True)
class Delay:
    """The time that the other ranks lose by waiting for one rank."""

    lost: float  # The fraction of their time that they lose, on average over all windows.
    min_lost: float  # The same fraction in the window in which it is smallest.
    waiting: float  # The fraction of their time that they spend in collectives, for any reason.

    def exceeds(self, limit: float) -> bool:
        """Return whether the average loss reaches `limit`, and no window is far below it.

        Requiring half of the limit in every window excludes a single long pause.
        """
        return self.lost >= limit and self.min_lost >= limit / 2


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

    window_count = min(map(len, windows.values()))
    by_window = [
        _delays_in_window(
            waiting={rank: own[index].waiting for rank, own in windows.items()},
            paused={rank: own[index].paused for rank, own in windows.items()},
        )
        for index in range(window_count)
    ]
    return {rank: _combine([delays[rank] for delays in by_window]) for rank in windows}


def _delays_in_window(
    waiting: Mapping[int, float], paused: Mapping[int, float]
) -> dict[int, Delay]:
    """Return each rank's delay, given the fractions of one window that it has waited and paused.

    A rank delays its peers by the amount by which their median wait exceeds its own. If three ranks
    wait for 40%, 40% and 10% of the window, the last one costs its peers 30%.
    """
    sorted_waits = sorted(waiting.values())
    delays = {}
    for rank, own_wait in waiting.items():
        peer_wait = median_without(sorted_waits, own_wait)
        lost = peer_wait - own_wait
        if rank == 0:  # Scripts evaluate and save on rank 0, so its additional pauses are intended.
            peer_pause = median_without(sorted(paused.values()), paused[rank])
            lost -= max(paused[rank] - peer_pause, 0.0)
        delays[rank] = Delay(lost=lost, min_lost=lost, waiting=peer_wait)
    return delays


def _combine(delays: list[Delay]) -> Delay:
    return Delay(
        lost=statistics.fmean(delay.lost for delay in delays),
        min_lost=min(delay.lost for delay in delays),
        waiting=statistics.fmean(delay.waiting for delay in delays),
    )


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
            AlertType.SLOW_RANK,
            node,
            reason,
            hint,
            release=RELEASE_SECONDS,
            details=waits[rank].stack,
        )


RULES = (Rule((AlertType.SLOW_RANK,), _slow_ranks, clears_at_end=True, heartbeat_seconds=0.0),)
