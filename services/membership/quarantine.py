"""Temporarily blocks new workers on nodes that repeatedly disconnect or fail.

Each rejoin requires a membership change and a state transfer, and each failure interrupts a step.
New workers on an unreliable node are therefore not admitted for an exponentially growing period.
Running workers are not affected. In restart mode, `restart.bad_nodes` judges the failures instead.
"""

from __future__ import annotations

import signal
from collections import defaultdict

from msgspec import Struct

from reknit.events import NodeQuarantined, WorkerExited

# All durations are in seconds. The rules for rejoins follow route flap damping (RFC 2439).
FREE_FLAPS = 3  # The rejoins without a backoff, which allow for rolling restarts.
BACKOFF = 5.0  # Doubles with each further rejoin.
MAX_BACKOFF = 60.0
FLAP_DECAY = 60.0  # One rejoin is forgiven after this time without a rejoin.
SAME_FLAP_SECONDS = 2.0  # Evicted workers of one node that rejoin within this time count once.

FAILURE_THRESHOLD = 3  # The failures within `FAILURE_WINDOW` that quarantine a node.
FAILURE_WINDOW = 600.0
# If another node has more than this fraction of the failures, the script is the likely cause.
MAX_PEER_FAILURE_RATIO = 0.5
INITIAL_QUARANTINE = 60.0  # Doubles each time.
MAX_QUARANTINE = 3600.0
QUARANTINE_DECAY = 3600.0  # One doubling is forgiven after this time without a quarantine.

# A service's estimate of the broker's clock may lag behind the stored timestamps by this much.
CLOCK_TOLERANCE = 5.0
_MAX_DOUBLINGS = 32  # Prevents an overflow.
_EXTERNAL_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGKILL, signal.SIGTERM)


class NodeFailureHistory(Struct):
    """A node's rejoins and worker failures in one run."""

    rejoins: int = 0
    flaps: int = 0  # The rejoins that have not been forgiven.
    flapped_at: float = 0.0
    backoff_until: float = 0.0

    total_failures: int = 0
    failure_times: list[float] = []
    quarantines: int = 0  # Those that have not been forgiven.
    quarantined_until: float = 0.0
    reason: str = ""

    def record_rejoin(self, at: float) -> None:
        """Record that the node has a new agent."""
        self.rejoins += 1
        self.flaps = _decay(self.flaps, at - self.flapped_at, FLAP_DECAY) + 1
        self.flapped_at = at
        if backoff := _doubled(BACKOFF, self.flaps - FREE_FLAPS, MAX_BACKOFF):
            self.backoff_until = max(self.backoff_until, at + backoff)

    def record_worker_rejoin(self, at: float) -> None:
        """Record that an evicted worker has registered again."""
        if not self.rejoins or at - self.flapped_at >= SAME_FLAP_SECONDS:
            self.record_rejoin(at)

    def recent_failures(self, at: float) -> list[float]:
        """Return the times of the failures that still count."""
        return [failed_at for failed_at in self.failure_times if at - failed_at < FAILURE_WINDOW]

    def quarantine(self, at: float, reason: str) -> None:
        """Start a quarantine, after which the counting of failures restarts."""
        elapsed = at - self.quarantined_until
        self.quarantines = _decay(self.quarantines, elapsed, QUARANTINE_DECAY) + 1
        self.quarantined_until = at + self._quarantine_seconds
        self.reason = reason
        self.failure_times = []

    def inherit(self, period: NodeQuarantined) -> None:
        """Continue a period that a lost event log has started. Any other one is already known."""
        if period.cause == "flapping" and period.until > self.backoff_until:
            self.rejoins = period.count
            self.flaps = period.unforgiven
            self.flapped_at, self.backoff_until = period.until - period.seconds, period.until
        elif period.cause == "failing" and period.until > self.quarantined_until:
            self.total_failures = period.count
            self.quarantines = period.unforgiven
            self.quarantined_until = period.until
            self.reason = period.evidence

    @property
    def _quarantine_seconds(self) -> float:
        return _doubled(INITIAL_QUARANTINE, self.quarantines, MAX_QUARANTINE)

    def active_period(self, node: str, run: str, at: float) -> NodeQuarantined | None:
        """Return the current backoff or quarantine, whichever ends later."""
        # A period that starts in the future means that the broker's clock was set back.
        period = None
        until = self.backoff_until
        if self.flapped_at - CLOCK_TOLERANCE <= at < until:
            seconds = until - self.flapped_at
            reason = f"rejoined {self.rejoins} times; backing off for {seconds:g} s"
            period = NodeQuarantined(
                node, run, "flapping", until, seconds, self.rejoins, reason, unforgiven=self.flaps
            )

        until, seconds = self.quarantined_until, self._quarantine_seconds
        if until - seconds - CLOCK_TOLERANCE <= at < until and (not period or until > period.until):
            reason = f"quarantined for {seconds:g} s: {self.reason}"
            return NodeQuarantined(
                node,
                run,
                "failing",
                until,
                seconds,
                self.total_failures,
                reason,
                unforgiven=self.quarantines,
                evidence=self.reason,
            )
        return period


def record_failure(
    histories: defaultdict[str, NodeFailureHistory], node: str, at: float, text: str, *, alone: bool
) -> None:
    """Count a failure, and quarantine a node that fails much more often than the other nodes.

    A node is exempt if it is `alone`, which means that the job cannot run without it.
    """
    history = histories[node]
    history.total_failures += 1
    if at < history.quarantined_until:
        return  # Failures during a quarantine do not extend it.
    history.failure_times = times = [*history.recent_failures(at), at]
    count = len(times)
    if alone or count < FAILURE_THRESHOLD:
        return
    if all(
        other is history or len(other.recent_failures(at)) <= MAX_PEER_FAILURE_RATIO * count
        for other in histories.values()
    ):
        seconds = at - times[0]
        span = f"{seconds:.0f} s" if seconds < 120 else f"{seconds / 60:.0f} min"
        history.quarantine(at, f"{count} workers failed within {span} (last error: {text})")


def is_external(event: WorkerExited) -> bool:
    """Return whether a user or the platform, not the script or the node, ended the process."""
    return -event.code in _EXTERNAL_SIGNALS and not event.out_of_memory


def _decay(count: int, elapsed: float, period: float) -> int:
    return max(0, count - int(max(0.0, elapsed) // period))  # The clock may have been set back.


def _doubled(first: float, number: int, limit: float) -> float:
    return min(limit, first * 2.0 ** min(number - 1, _MAX_DOUBLINGS)) if number > 0 else 0.0
