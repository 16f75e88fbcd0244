"""Carries a job's incidents and alerts to its next event log, through the checkpoint directory.

1. The monitor of the first host stores them after each checkpoint, incident and alert.
2. That node is lost, and another one continues the run with an empty event log.
3. Its monitor publishes the stored file as `IncidentsCarried`, which all readers of the log apply.
4. It then stores the combined history under its own term, and deletes the earlier files.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit._utils.redaction import name_error, redact
from reknit.bus.bus import Bus
from reknit.checkpoint.carried_records import CarriedRecords, StoredIncidents
from reknit.checkpoint.keeper_loop import KeeperLoop
from reknit.checkpoint.storage import in_thread
from reknit.events import Alert, IncidentsCarried, JobSubmitted
from reknit.job.status.alerts import ALERT_TYPES
from reknit.job.status.goodput import summarize

from .state import View


class IncidentKeeper:
    """Reads and writes the files of the jobs whose control plane can move."""

    def __init__(self) -> None:
        self._loop = KeeperLoop("the job's incidents")
        self._stored: dict[str, object] = {}  # The version of each job's latest file.

    def notice(self, view: View) -> None:
        """Schedule a check of whether a job's file must be read or written."""
        if view.status.spec and view.status.spec.fails_over:
            self._loop.wake()

    def running(
        self, bus: Bus, views: Callable[[], Mapping[str, View]]
    ) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context in which the files are read and written."""

        async def update_all() -> None:
            for view in list(views().values()):
                await self._update(bus, view)

        return self._loop.running(update_all)

    async def _update(self, bus: Bus, view: View) -> None:
        status = view.status
        spec, timeline = status.spec, status.timeline
        if not (spec and spec.fails_over):
            return
        records = await in_thread(CarriedRecords, spec.checkpoint_dir, view.job, "incidents")
        if timeline.lacks_start:
            carried = await in_thread(_read, records, spec)
            await bus.publish(view.job, carried, id=f"{spec.run}/{spec.term}")
            return
        # A run that has not started may yet be withdrawn in favor of the surviving nodes' run.
        if status.is_abridged or not (status.running_worlds or status.ringless):
            return
        version = (
            spec.term,
            status.saving.checkpoint,
            status.world_count,
            status.state,
            timeline.count_ended(),
            timeline.incident.cause,
            timeline.incident.verdict,
            view.alert_log[-1] if view.alert_log else None,
        )
        if self._stored.get(view.job) != version:
            await in_thread(_write, records, spec.term or 0, _export(view, spec))
            self._stored[view.job] = version


def _read(records: CarriedRecords, spec: JobSubmitted) -> IncidentsCarried:
    """Return the latest history of this training, which is empty if there is none."""
    for key in reversed(records.keys()):
        with contextlib.suppress(WireError):  # A damaged file stays damaged.
            stored = records.read(key, StoredIncidents)
            if stored.first_run == (spec.first_run or spec.run):
                carried = stored.carried
                missing_nodes = carried.missing_nodes if carried.run == spec.run else {}
                return replace(carried, run=spec.run, missing_nodes=missing_nodes)
    return IncidentsCarried(spec.run, b"")


def _write(records: CarriedRecords, term: int, stored: StoredIncidents) -> None:
    records.write((term, 0), stored)
    records.delete_before(term)


def _export(view: View, spec: JobSubmitted) -> StoredIncidents:
    status = view.status
    timeline = status.timeline.export()
    for incident in (timeline.startup, *timeline.incidents):
        incident.cause = redact(incident.cause)
    for node in timeline.bad_nodes:
        node["evidence"] = redact(node["evidence"])

    logged = {alert for _, alert in view.alert_log}
    old = [(status.raised_at[key], alert) for key, alert in status.alerts.items()]
    alerts = tuple(
        (at, _redact_alert(alert))
        for at, alert in [entry for entry in old if entry[1] not in logged] + [*view.alert_log]
    )
    missing_nodes = {node: redact(reason) for node, reason in status.missing_nodes.items()}
    data = msgpack_codec.deflate(msgpack_codec.encode(timeline))
    carried = IncidentsCarried(spec.run, data, alerts, missing_nodes)

    report = summarize(status)
    for listed in report["incidents"]:
        listed["cause"] = redact(listed["cause"])
    report["advice"] = [redact(advice) for advice in report["advice"]]
    report["bad_nodes"] = timeline.bad_nodes
    if not status.finished:
        report["state"] = "interrupted"  # The report is read only if no node is alive.
    return StoredIncidents(timeline.first_run, carried, report)


def _redact_alert(alert: Alert) -> Alert:
    """Remove the details, and describe the alert's type instead of a reason that may quote."""
    reason = alert.reason
    if redact(reason) != reason:
        kind = ALERT_TYPES.get((alert.alert, alert.variant))
        summary = kind.value.description.partition(". ")[0].rstrip(".") if kind else alert.alert
        name = name_error(reason)
        reason = f"{summary} ({name})" if name else summary
    return replace(alert, reason=reason, details="")
