"""Temporarily blocks new workers on nodes that repeatedly disconnect or fail.

Each rejoin requires a membership change and a state transfer, and each failure interrupts a step.
New workers on an unreliable node are therefore not admitted for an exponentially growing period.
Running workers are not affected. All times are Unix timestamps from the broker, so all service
instances reach the same decision.

*Flapping.* A node may rejoin three times without penalty. Each further rejoin causes a backoff of 5
s, 10 s, 20 s and so on, up to one minute. The rejoin count decreases by one for each minute without
a rejoin, as in route flap damping (RFC 2439).

*Failures.* After three worker failures within ten minutes, a node is quarantined for 1, 2, 4
minutes and so on, up to one hour. The backoff level decreases by one for each hour after a
quarantine. Processes that were terminated externally are not counted. If another node has more than
half as many failures, the training script is the likely cause, so the retry policy applies. This
rule also exempts a node that is *alone*: the only node in ring mode, or a node without which the
job cannot run in restart mode.
"""

from __future__ import annotations

import dataclasses
import signal
from collections.abc import Mapping
from typing import Literal, TypeAlias

from reknit.events import WorkerExited

Kind: TypeAlias = Literal["flapping", "failing"]

# Number of rejoins without penalty, which allows for rolling restarts.
FREE_FLAPS = 3
# First backoff in seconds; doubles with each flap.
BACKOFF = 5.0
# Longest backoff in seconds.
MAX_BACKOFF = 60.0
# Seconds without a rejoin after which one flap is forgiven.
FLAP_DECAY = 60.0
# Evicted workers of one node that rejoin within this many seconds count as one flap.
SAME_FLAP_SECONDS = 2.0

# Number of worker failures that quarantine a node.
FAILURE_THRESHOLD = 3
# Seconds for which a failure counts.
FAILURE_WINDOW = 600.0
# A node is not quarantined if another node has more than this fraction of its failures.
MAX_PEER_FAILURE_RATIO = 0.5
# First quarantine in seconds; doubles each time.
INITIAL_QUARANTINE = 60.0
# Longest quarantine in seconds.
MAX_QUARANTINE = 3600.0
# Seconds after a quarantine after which one level is forgiven.
QUARANTINE_DECAY = 3600.0

# Seconds by which a service's estimate of the broker's clock may lag behind stored timestamps.
CLOCK_TOLERANCE = 5.0

_MAX_DOUBLINGS = 32  # Prevents an overflow.
_EXTERNAL_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGKILL, signal.SIGTERM)


@dataclasses.dataclass(frozen=True, slots=True)
class NodeFailureHistory:
    """A node's rejoins and worker failures, which determine whether it is quarantined."""

    rejoins: int = 0  # Total number of rejoins in this run.
    flaps: int = 0  # Number of rejoins that have not been forgiven.
    flapped_at: float = 0.0  # Time of the latest rejoin.
    backoff_until: float = 0.0  # End of the backoff for flapping.
    failure_times: tuple[float, ...] = ()  # The times of recent worker failures.
    total_failures: int = 0  # Total number of worker failures.
    quarantines: int = 0  # Number of quarantines that have not been forgiven.
    quarantined_until: float = 0.0  # End of the latest quarantine.
    reason: str = ""  # Reason for the latest quarantine.


@dataclasses.dataclass(frozen=True, slots=True)
class Quarantine:
    """A period during which a node's new workers are not admitted."""

    kind: Kind
    until: float  # End of the period, on the broker's clock.
    seconds: float  # Total duration of the period.
    count: int  # Number of rejoins or failures.
    reason: str  # Human-readable explanation.


def record_rejoin(history: NodeFailureHistory, at: float) -> NodeFailureHistory:
    """Record that a node rejoined, either with a new agent or with previously evicted workers."""
    elapsed = max(0.0, at - history.flapped_at)  # The broker's clock may have been set back.
    forgiven = int(elapsed // FLAP_DECAY)
    flaps = max(0, history.flaps - forgiven) + 1
    backoff_until = history.backoff_until
    if backoff := backoff_seconds(flaps):
        backoff_until = max(backoff_until, at + backoff)
    return dataclasses.replace(
        history,
        rejoins=history.rejoins + 1,
        flaps=flaps,
        flapped_at=at,
        backoff_until=backoff_until,
    )


def record_worker_rejoin(history: NodeFailureHistory, at: float) -> NodeFailureHistory:
    """Record that an evicted worker rejoined.

    Workers of one node that rejoin together are counted once.
    """
    if history.rejoins and at - history.flapped_at < SAME_FLAP_SECONDS:
        return history
    return record_rejoin(history, at)


def backoff_seconds(flaps: int) -> float:
    """Return the seconds until a node with this number of recent rejoins is admitted again."""
    if flaps <= FREE_FLAPS:
        return 0.0
    doublings = min(flaps - FREE_FLAPS - 1, _MAX_DOUBLINGS)
    return min(MAX_BACKOFF, BACKOFF * 2.0**doublings)


def is_external(event: WorkerExited) -> bool:
    """Return whether a user or the platform, not the script or the node, ended the process."""
    return -event.code in _EXTERNAL_SIGNALS and not event.out_of_memory


def record_failure(
    histories: Mapping[str, NodeFailureHistory],
    node: str,
    at: float,
    text: str,
    *,
    alone: bool = False,
) -> Mapping[str, NodeFailureHistory]:
    """Record a worker failure on a node, and return the updated failure histories of all nodes.

    The node is quarantined if its workers fail much more often than those of other nodes, unless
    it is `alone`: the only node (ring mode), or one that the job needs to run (restart mode).
    """
    if not node:
        return histories
    history = histories.get(node, NodeFailureHistory())
    if at < history.quarantined_until:  # Failures during a quarantine do not extend it.
        return {
            **histories,
            node: dataclasses.replace(history, total_failures=history.total_failures + 1),
        }

    failures = (*_recent_failures(history, at), at)
    history = dataclasses.replace(
        history, failure_times=failures, total_failures=history.total_failures + 1
    )
    if alone or len(failures) < FAILURE_THRESHOLD:
        return {**histories, node: history}

    other_counts = [
        len(_recent_failures(other, at)) for name, other in histories.items() if name != node
    ]
    if max(other_counts, default=0) <= MAX_PEER_FAILURE_RATIO * len(failures):
        span = _format_span(at - failures[0])
        reason = f"{len(failures)} workers failed within {span} (last error: {text})"
        history = _start_quarantine(history, at, reason)
    return {**histories, node: history}


def quarantine_node(
    histories: Mapping[str, NodeFailureHistory], node: str, at: float, reason: str
) -> Mapping[str, NodeFailureHistory]:
    """Quarantine a node regardless of its failure count, and return the histories of all nodes."""
    history = histories.get(node, NodeFailureHistory())
    history = dataclasses.replace(history, total_failures=history.total_failures + 1)
    return {**histories, node: _start_quarantine(history, at, reason)}


def _recent_failures(history: NodeFailureHistory, at: float) -> list[float]:
    return [failed_at for failed_at in history.failure_times if at - failed_at < FAILURE_WINDOW]


def _start_quarantine(history: NodeFailureHistory, at: float, reason: str) -> NodeFailureHistory:
    forgiven = int(max(0.0, at - history.quarantined_until) // QUARANTINE_DECAY)
    number = max(0, history.quarantines - forgiven) + 1
    seconds = quarantine_seconds(number)
    return dataclasses.replace(
        history,
        failure_times=(),  # Counting restarts after the quarantine.
        quarantines=number,
        quarantined_until=at + seconds,
        reason=reason,
    )


def quarantine_seconds(number: int) -> float:
    """Return the duration in seconds of a node's n-th quarantine."""
    if number == 0:
        return 0.0
    return min(MAX_QUARANTINE, INITIAL_QUARANTINE * 2.0 ** min(number - 1, _MAX_DOUBLINGS))


def active_quarantine(history: NodeFailureHistory, at: float) -> Quarantine | None:
    """Return a node's backoff or quarantine at broker time `at`, whichever ends later, if any.

    A period that starts in the future is ignored, because it means that the broker's clock was set
    back.
    """
    periods = []
    if history.flapped_at - CLOCK_TOLERANCE <= at < history.backoff_until:
        seconds = history.backoff_until - history.flapped_at
        reason = f"rejoined {history.rejoins} times; backing off for {seconds:g} s"
        periods.append(
            Quarantine("flapping", history.backoff_until, seconds, history.rejoins, reason)
        )
    seconds = quarantine_seconds(history.quarantines)
    if history.quarantined_until - seconds - CLOCK_TOLERANCE <= at < history.quarantined_until:
        reason = f"quarantined for {seconds:g} s: {history.reason}"
        periods.append(
            Quarantine(
                "failing", history.quarantined_until, seconds, history.total_failures, reason
            )
        )
    return max(periods, key=lambda period: period.until, default=None)


def active_quarantines(
    histories: Mapping[str, NodeFailureHistory], at: float
) -> dict[str, Quarantine]:
    """Return the nodes that are in backoff or quarantine at broker time `at`."""
    periods = {node: active_quarantine(history, at) for node, history in histories.items()}
    return {node: period for node, period in periods.items() if period is not None}


def _format_span(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 120 else f"{seconds / 60:.0f} min"
