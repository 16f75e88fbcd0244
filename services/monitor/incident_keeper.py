"""Carries a job's incidents and alerts to its next event log, through the checkpoint directory.

1. The monitor of the first host stores them after each checkpoint, incident and alert.
2. That node is lost, and another one continues the run with an empty event log.
3. Its monitor publishes the stored file as `IncidentsCarried`, which all readers of the log apply.
4. It then stores the combined history under its own term, and deletes the earlier files.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Callable, Mapping, Sequence

from msgspec.structs import replace

from reknit._utils import log, msgpack_codec
from reknit._utils.background_tasks import Tasks, wait_for_event
from reknit._utils.errors import ReknitError, WireError
from reknit.bus.bus import Bus
from reknit.checkpoint.carried_records import CarriedRecords, StoredIncidents
from reknit.checkpoint.storage import in_thread
from reknit.events import IncidentsCarried, JobSubmitted
from reknit.job.status.goodput import summarize

from .state import View

_PAUSE = 1.0  # Google Cloud Storage permits one write per second to an object.
_FLUSH_TIMEOUT = 2.0
_MAX_TEXT = 500
_MIN_SECRET_LENGTH = 8
_log = log.get("monitor")


class IncidentKeeper:
    """Reads and writes the files on a task of its own, because the storage may hang."""

    def __init__(self) -> None:
        self._is_due = asyncio.Event()
        self._is_ending = asyncio.Event()
        self._stored: dict[str, object] = {}  # The version of each job's latest file.
        self._is_failing = False

    def notice(self, view: View) -> None:
        """Schedule a check of whether a job's file must be read or written."""
        if view.status.spec and view.status.spec.fails_over:
            self._is_due.set()

    @contextlib.asynccontextmanager
    async def running(
        self, bus: Bus, views: Callable[[], Mapping[str, View]]
    ) -> AsyncIterator[None]:
        """Work in the background, and store the latest changes on exit, as for a handover."""
        async with Tasks() as tasks:
            task = tasks.start(self._run(bus, views))
            try:
                yield
            finally:
                self._is_ending.set()
                self._is_due.set()
                await asyncio.wait({task}, timeout=_FLUSH_TIMEOUT)

    async def _run(self, bus: Bus, views: Callable[[], Mapping[str, View]]) -> None:
        is_last = False
        while not is_last:
            await self._is_due.wait()
            self._is_due.clear()
            is_last = self._is_ending.is_set()
            try:
                for view in views().values():
                    await self._update(bus, view)
                self._is_failing = False
            except (ReknitError, OSError) as error:
                if not self._is_failing:
                    _log.warning("failed to keep the job's incidents; retrying", reason=str(error))
                self._is_failing = True
                self._is_due.set()
            await wait_for_event(self._is_ending, _PAUSE)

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
    for key in records.keys():  # noqa: SIM118 - It is not a dictionary.
        if key < (term, 0):
            records.delete(key)


def _export(view: View, spec: JobSubmitted) -> StoredIncidents:
    status, redact = view.status, _redaction(spec.args)
    timeline = status.timeline.export()
    for incident in timeline.incidents:
        incident.cause = redact(incident.cause)
    for node in timeline.bad_nodes:
        node["evidence"] = redact(node["evidence"])

    logged = {alert for _, alert in view.alert_log}
    old = [(status.raised_at[key], alert) for key, alert in status.alerts.items()]
    alerts = tuple(
        (at, replace(alert, reason=redact(alert.reason), details=""))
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


def _redaction(arguments: Sequence[str]) -> Callable[[str], str]:
    """Return a function that shortens an error, and removes the arguments that may be secrets."""
    values = {re.sub(r"^-[\w.-]*(=|$)|^[\w.+-]+=(?=[^=])", "", word) for word in arguments}
    secrets = sorted((value for value in values if len(value) >= _MIN_SECRET_LENGTH), key=len)

    def redact(text: str) -> str:
        for secret in reversed(secrets):
            text = text.replace(secret, "<argument>")
        return text[:_MAX_TEXT]

    return redact
