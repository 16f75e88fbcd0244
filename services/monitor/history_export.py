"""Converts a view to the history that is stored, and that history to an event for a new log."""

from __future__ import annotations

import copy

from msgspec.structs import replace

from reknit._utils import msgpack_codec
from reknit.events import IncidentsCarried, JobSubmitted
from reknit.job.run.terms import SUPERSEDED
from reknit.job.status.history_limits import MAX_WORKERS, limit_output
from reknit.job.status.model import Status
from reknit.job.status.reporting import report
from reknit.job.status.stored import StoredHistory

from .state import View


def may_store(status: Status) -> bool:
    """Return whether a run's history may replace that of the earlier terms."""
    spec, end = status.spec, status.finished
    if spec is None or spec.term is None or (end and (end.withdrawn or end.reason == SUPERSEDED)):
        return False
    # A new run that has not started may yet be withdrawn in favor of the surviving nodes' run.
    may_have_rival = spec.fails_over and not spec.continuation and spec.term != 1
    return bool(end or status.running_worlds or status.ringless or not may_have_rival)


def version_of(view: View) -> object:
    """Return a value that changes with each event that should be stored without delay."""
    status, timeline = view.status, view.status.timeline
    return (
        status.spec.term if status.spec else None,
        status.world_count,
        status.state,
        timeline.count_ended(),
        timeline.incident.cause,
        timeline.incident.verdict,
        view.alert_log[-1] if view.alert_log else None,
    )


def export(view: View, now: float) -> StoredHistory:
    """Return the history at a monotonic time. Later events do not change the result."""
    status = view.status
    timeline = status.timeline.export()
    timeline.term = status.spec.term if status.spec else None
    if not status.finished:  # In restart mode, only heartbeats show that the job is training.
        timeline.until = max(timeline.until, view.history.active_until)
    logged = {alert for _, alert in view.alert_log}
    active = [(status.raised_at[key], alert) for key, alert in status.alerts.items()]
    # An alert's details can be the stacks of many workers.
    log = [
        (at, alert if alert in status.alerts.values() else replace(alert, details=""))
        for at, alert in view.alert_log
    ]
    summary = report(status, now)
    summary.services = {}
    summary.workers = summary.workers[-MAX_WORKERS:]
    return StoredHistory(
        timeline=copy.deepcopy(timeline),
        report=copy.deepcopy(view.report()),
        alerts=[*(entry for entry in active if entry[1] not in logged), *log],
        missing_nodes=dict(status.missing_nodes),
        status=summary,
        written_at=now + view.clock_offset,
        nodes=view.nodes(now),
        earlier_workers=view.earlier_workers(),
        changes=[copy.copy(change) for change in view.changes()],
        charts=view.history.export(status),
        output=view.output,
        failure_output=limit_output(view.history.failure_output),
        has_lost_messages=bool(view.earlier and view.earlier.has_lost_messages),
    )


def carried_incidents(earlier: StoredHistory | None, spec: JobSubmitted) -> IncidentsCarried:
    """Return the event that continues a stored history. It is empty if there is none."""
    if earlier is None:
        return IncidentsCarried(spec.run, b"")
    timeline = msgpack_codec.deflate(msgpack_codec.encode(earlier.timeline))
    missing_nodes = earlier.missing_nodes if earlier.run == spec.run else {}
    return IncidentsCarried(spec.run, timeline, tuple(earlier.alerts), missing_nodes)
