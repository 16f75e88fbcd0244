"""Temporarily blocks new workers on nodes that repeatedly disconnect or whose workers repeatedly fail.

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
half as many failures, the training script is the likely cause, which `run_outcome` handles. The
only node of a job is never quarantined for failures.
"""

from __future__ import annotations

import dataclasses
import signal
from collections.abc import Mapping
from typing import Literal, TypeAlias

from reknit.events import WorkerExited

Kind: TypeAlias = Literal["flapping", "failing"]

FREE_FLAPS = 3  # Number of rejoins without penalty, which allows for rolling restarts.
BACKOFF = 5.0  # First backoff in seconds; doubles with each flap.
MAX_BACKOFF = 60.0
FLAP_DECAY = 60.0  # Seconds without a rejoin after which one flap is forgiven.
# Evicted workers of one node that rejoin within this many seconds count as one flap.
SAME_FLAP = 2.0

FAILURES = 3  # Number of worker failures that quarantine a node.
WINDOW = 600.0  # Seconds for which a failure counts.
# A node is not quarantined if another node has more than this fraction of its failures.
OTHERS_SHARE = 0.5
QUARANTINE = 60.0  # First quarantine in seconds; doubles each time.
MAX_QUARANTINE = 3600.0
QUARANTINE_DECAY = 3600.0  # Seconds after a quarantine after which one level is forgiven.

# Seconds by which a service's estimate of the broker's clock may lag behind stored timestamps.
SLACK = 5.0


@dataclasses.dataclass(frozen=True, slots=True)
class NodeFailureHistory:
    """A node's history of rejoins and worker failures, which determines whether the node is quarantined."""

    rejoins: int = 0  # Total number of rejoins in this run.
    flaps: int = 0  # Number of rejoins that have not been forgiven.
    flapped_at: float = 0.0  # Time of the latest rejoin.
    backoff_until: float = 0.0  # End of the backoff for flapping.
    failures: tuple[tuple[float, str], ...] = ()  # Time and description of recent worker failures.
    failed: int = 0  # Total number of worker failures.
    quarantines: int = 0  # Number of quarantines that have not been forgiven.
    quarantined_until: float = 0.0  # End of the latest quarantine.
    why: str = ""  # Reason for the latest quarantine.


@dataclasses.dataclass(frozen=True, slots=True)
class Quarantine:
    """A period during which a node's new workers are not admitted."""

    kind: Kind
    until: float  # End of the period, on the broker's clock.
    seconds: float  # Total duration of the period.
    count: int  # Number of rejoins or failures.
    reason: str  # Human-readable explanation.


def rejoined(damper: NodeFailureHistory, at: float) -> NodeFailureHistory:
    """Record that a node rejoined, either with a new agent or with previously evicted workers."""
    flaps = max(0, damper.flaps - int((at - damper.flapped_at) // FLAP_DECAY)) + 1
    hold = backoff_seconds(flaps)
    return dataclasses.replace(
        damper,
        rejoins=damper.rejoins + 1,
        flaps=flaps,
        flapped_at=at,
        backoff_until=max(damper.backoff_until, at + hold) if hold else damper.backoff_until,
    )


def record_worker_rejoin(damper: NodeFailureHistory, at: float) -> NodeFailureHistory:
    """Record that an evicted worker rejoined.

    Workers of one node that rejoin together are counted once.
    """
    return damper if damper.rejoins and at - damper.flapped_at < SAME_FLAP else rejoined(damper, at)


def backoff_seconds(flaps: int) -> float:
    """Return the seconds that a node must wait before it is admitted again, given its number of recent rejoins."""
    if flaps <= FREE_FLAPS:
        return 0.0
    return min(MAX_BACKOFF, BACKOFF * 2.0 ** min(flaps - FREE_FLAPS - 1, 32))


def is_external(event: WorkerExited) -> bool:
    """Return whether a user or the platform terminated the process, so that neither script nor node is at fault."""
    return (
        -event.code in (signal.SIGHUP, signal.SIGINT, signal.SIGKILL, signal.SIGTERM)
        and not event.out_of_memory
    )


def failed(
    dampers: Mapping[str, NodeFailureHistory],
    node: str,
    at: float,
    text: str,
    *,
    alone: bool = False,
) -> Mapping[str, NodeFailureHistory]:
    """Record a worker failure on a node, and return the updated failure histories of all nodes.

    The node is quarantined if its workers fail much more often than those of other nodes.
    """
    if not node:
        return dampers
    damper = dampers.get(node, NodeFailureHistory())
    if at < damper.quarantined_until:  # Failures during a quarantine do not extend it.
        return {**dampers, node: dataclasses.replace(damper, failed=damper.failed + 1)}
    recent = tuple(f for f in damper.failures if at - f[0] < WINDOW)
    damper = dataclasses.replace(damper, failures=(*recent, (at, text)), failed=damper.failed + 1)
    others = max((_recent(d, at) for name, d in dampers.items() if name != node), default=0)
    if (
        not alone
        and len(damper.failures) >= FAILURES
        and others <= OTHERS_SHARE * len(damper.failures)
    ):
        span = _span(at - damper.failures[0][0])
        damper = _quarantined(
            damper, at, f"{len(damper.failures)} workers failed within {span} (last error: {text})"
        )
    return {**dampers, node: damper}


def quarantine(
    dampers: Mapping[str, NodeFailureHistory], node: str, at: float, reason: str
) -> Mapping[str, NodeFailureHistory]:
    """Quarantine a node regardless of its failure count, and return the updated failure histories of all nodes."""
    damper = dampers.get(node, NodeFailureHistory())
    return {
        **dampers,
        node: _quarantined(dataclasses.replace(damper, failed=damper.failed + 1), at, reason),
    }


def _recent(damper: NodeFailureHistory, at: float) -> int:
    return sum(at - when < WINDOW for when, _ in damper.failures)


def _quarantined(damper: NodeFailureHistory, at: float, reason: str) -> NodeFailureHistory:
    served = max(0.0, at - damper.quarantined_until) if damper.quarantines else 0.0
    number = max(0, damper.quarantines - int(served // QUARANTINE_DECAY)) + 1
    seconds = quarantine_seconds(number)
    return dataclasses.replace(
        damper,
        failures=(),  # Counting restarts after the quarantine.
        quarantines=number,
        quarantined_until=at + seconds,
        why=reason,
    )


def quarantine_seconds(number: int) -> float:
    """Return the duration in seconds of a node's n-th quarantine."""
    return min(MAX_QUARANTINE, QUARANTINE * 2.0 ** min(number - 1, 32)) if number else 0.0


def active_quarantine(damper: NodeFailureHistory, at: float) -> Quarantine | None:
    """Return a node's active backoff or quarantine at broker time `at`, whichever ends later, or ``None``.

    A period that starts in the future is ignored, because it means that the broker's clock was set
    back.
    """
    found = []
    if damper.flapped_at - SLACK <= at < damper.backoff_until:
        seconds = damper.backoff_until - damper.flapped_at
        reason = f"rejoined {damper.rejoins} times; backing off for {seconds:g} s"
        found.append(Quarantine("flapping", damper.backoff_until, seconds, damper.rejoins, reason))
    seconds = quarantine_seconds(damper.quarantines)
    if damper.quarantined_until - seconds - SLACK <= at < damper.quarantined_until:
        reason = f"quarantined for {seconds:g} s: {damper.why}"
        found.append(
            Quarantine("failing", damper.quarantined_until, seconds, damper.failed, reason)
        )
    return max(found, key=lambda k: k.until, default=None)


def active_quarantines(
    dampers: Mapping[str, NodeFailureHistory], at: float
) -> dict[str, Quarantine]:
    """Return the nodes that are in backoff or quarantine at broker time `at`."""
    found = ((node, active_quarantine(damper, at)) for node, damper in dampers.items())
    return {node: why for node, why in found if why is not None}


def _span(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 120 else f"{seconds / 60:.0f} min"
