"""Determines whether workers and agents are alive from what `observation_updates` has recorded.

If the broker is down or this process was suspended, no heartbeats arrive from any sender (see
`is_local_outage`). To avoid declaring all workers dead, missed heartbeats are ignored during such
an outage, and all timeouts restart with the next heartbeat. During the first `MAX_CUT_OFF_SECONDS`
of an outage, disconnects and failed probes are ignored too (see `is_cut_off`).

A `key` identifies a sender of heartbeats. It is a worker's ID, or the `node_key` of an agent.
"""

from __future__ import annotations

from reknit.events import EvidenceSource, NodeHeartbeat

from .local_state import LocalObservations, node_key
from .phi_accrual import LATE_PHI, UNRESPONSIVE_PHI
from .quarantine import Quarantine, active_quarantines
from .state import LogState

# Intervals without any heartbeat after which the service assumes a local outage. A single
# delayed heartbeat must not suffice, because each outage restarts all timeouts.
OUTAGE_INTERVALS = 3
# Seconds without any heartbeat after which disconnects and failed probes count as evidence again,
# because all nodes may really have failed.
MAX_CUT_OFF_SECONDS = 60.0


def update_timer(since: float | None, now: float, *, is_active: bool) -> float | None:
    """Return since when a condition has held, or ``None`` if it does not hold now."""
    if not is_active:
        return None
    return now if since is None else since


def has_elapsed(since: float | None, seconds: float, now: float) -> bool:
    """Return whether a timer has been running for at least `seconds`."""
    return since is not None and now - since >= seconds


def is_recent(at: float | None, seconds: float, now: float) -> bool:
    """Return whether something has happened, and less than `seconds` ago."""
    return at is not None and now - at < seconds


def is_silence_an_outage(last_heartbeat: float | None, interval: float, now: float) -> bool:
    """Return whether no heartbeat has arrived for `OUTAGE_INTERVALS` intervals."""
    return last_heartbeat is None or now - last_heartbeat > OUTAGE_INTERVALS * interval


def is_local_outage(local: LocalObservations, now: float) -> bool:
    """Return whether this service has stopped receiving heartbeats from all workers and agents.

    This suggests a problem with the broker or the service itself, so the missed heartbeats do not
    count as failures.
    """
    liveness = local.liveness
    return is_silence_an_outage(liveness.last_heartbeat, liveness.heartbeat_interval, now)


def is_cut_off(local: LocalObservations, now: float) -> bool:
    """Return whether a local outage is in progress, and is in its first `MAX_CUT_OFF_SECONDS`.

    If the broker and this service are partitioned from all workers, every worker appears both
    disconnected and unreachable. These two kinds of evidence then have a single, local cause.
    """
    had_contact = is_recent(local.liveness.last_heartbeat, MAX_CUT_OFF_SECONDS, now)
    return had_contact and is_local_outage(local, now)


def phi_of(local: LocalObservations, key: str, now: float) -> float:
    """Return the suspicion level of a worker or agent, which grows while heartbeats are missing.

    The result is 0 if the sender is unknown, or if this service is not receiving any heartbeats.
    """
    window = local.liveness.heartbeat_windows.get(key)
    if window is None or is_local_outage(local, now):
        return 0.0
    return window.phi(now)


def is_unresponsive(
    local: LocalObservations, key: str, now: float, *, at_least: float = 0.0
) -> bool:
    """Return whether a sender is suspected, and has sent nothing for `at_least` seconds."""
    return (
        phi_of(local, key, now) >= UNRESPONSIVE_PHI
        and local.liveness.heartbeat_windows[key].silence(now) >= at_least
    )


def has_reachability_changed(local: LocalObservations, heartbeat: NodeHeartbeat) -> bool:
    """Return whether the peers that a node cannot reach have changed since they were recorded."""
    report = local.liveness.reachability_reports.get(heartbeat.node)
    if report is None:
        return heartbeat.isolated or bool(heartbeat.silent)
    if report.is_isolated or heartbeat.isolated:
        return report.is_isolated != heartbeat.isolated
    return report.unreachable != heartbeat.silent


def is_late(local: LocalObservations, key: str, now: float) -> bool:
    """Return whether a sender's heartbeats are late enough to confirm that it is unreachable."""
    return phi_of(local, key, now) >= LATE_PHI


def node_is_gone(local: LocalObservations, node: str, now: float, *, at_least: float = 0.0) -> bool:
    """Return whether an agent has been disconnected or unresponsive for `at_least` seconds."""
    key = node_key(node)
    if has_elapsed(local.liveness.disconnected.get(key), at_least, now):
        return True
    return is_unresponsive(local, key, now, at_least=at_least)


def has_open_report(
    log_state: LogState, local: LocalObservations, source: EvidenceSource, worker: str
) -> bool:
    """Return whether a worker was reported as failed, and has not sent a heartbeat since."""
    reported_at = local.liveness.failure_reported_at.get((source, worker))
    if reported_at is None:
        return False

    window = local.liveness.heartbeat_windows.get(worker)
    if window is None or window.last_received <= reported_at:
        return True
    # A later heartbeat refutes the report only if it is from the worker's current process.
    heartbeat = local.liveness.heartbeats.get(worker)
    return heartbeat is None or not log_state.is_registered((worker, heartbeat.incarnation))


def quarantined_nodes(
    log_state: LogState, local: LocalObservations, now: float
) -> dict[str, Quarantine]:
    """Return the nodes whose new workers are currently not admitted, each with its quarantine."""
    return active_quarantines(log_state.node_histories, local.broker_time(now))
