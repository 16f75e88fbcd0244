"""The figures of a job: where it is, who takes part, and what was counted. Pure."""

from __future__ import annotations

from collections import Counter
from typing import Any

from reknit.services.monitor.view import View
from reknit.status.json_report import report
from reknit.status.status import GONE

from .sheet import Sheet

STATES = (
    *("starting", "running", "degraded", "paused", "interrupted", "stopping", "finishing"),
    *("completed", "failed", "stopped"),
)


def add_job(sheet: Sheet, job: str, view: View, now: float) -> None:
    """Add what a scrape gets of one job; `now` is our monotonic time."""
    told = report(view.status, now)
    _place(sheet, job, told)
    _counted(sheet, job, view)
    _crew(sheet, job, view, told)


def _place(sheet: Sheet, job: str, told: dict[str, Any]) -> None:
    progress, world = told["progress"], told["world"]
    for state in STATES:
        sheet.gauge(
            "job_state", state == told["state"], "1 for the state that the job is in.", job_name=job, state=state
        )
    sheet.gauge("step", progress["committed"], "Committed steps of the run; fewer after a restore.", job_name=job)
    sheet.gauge("planned_steps", progress["steps"], "Steps of the whole run, 0 if not known.", job_name=job)
    sheet.gauge("epoch", progress["epoch"], "Epoch in progress, from 0.", job_name=job)
    sheet.gauge("loss", progress["loss"], "Global mean loss of the newest step.", job_name=job)
    sheet.gauge("loss_finite", progress["loss_finite"], "1 while the loss is finite.", job_name=job)
    sheet.gauge("world_generation", world["generation"], "Number of the present world.", job_name=job)
    sheet.gauge("checkpoint_step", told["checkpoint"]["step"], "Step of the newest checkpoint, -1: none.", job_name=job)


def _counted(sheet: Sheet, job: str, view: View) -> None:
    totals = view.totals
    sheet.counter("steps", totals.steps, "Steps committed, over all runs of the job.", job_name=job)
    sheet.counter("samples", totals.samples, "Samples in committed steps.", job_name=job)
    sheet.counter("slots_recomputed", totals.recomputed, "Slots computed again after deaths.", job_name=job)
    sheet.histogram("step_duration_seconds", totals.step_times, "From commit to commit in one world.", job_name=job)
    for planned, times in sorted(totals.recoveries.items()):
        about = "From the notice of a change of the world to the next committed step."
        sheet.histogram("recovery_duration_seconds", times, about, job_name=job, cause=_cause(planned=planned))
    for planned, count in sorted(totals.worlds.items()):
        cause = _cause(planned=planned)
        sheet.counter("world_changes", count, "Worlds by why they came.", job_name=job, cause=cause)
    for cause, count in sorted(totals.exits.items()):
        sheet.counter("worker_failures", count, "Ends of workers that nobody asked for.", job_name=job, cause=cause)
    sheet.histogram("checkpoint_duration_seconds", totals.saved, "From the request to the manifest.", job_name=job)
    sheet.counter("checkpoint_failures", totals.failed_saves, "Checkpoints that were given up.", job_name=job)
    if any(totals.saved.counts):
        about = "When the newest checkpoint was committed."
        sheet.gauge("checkpoint_last_success_timestamp_seconds", totals.saved_at, about, job_name=job)
        sheet.gauge("checkpoint_size_bytes", totals.saved_bytes, "Size of the newest checkpoint.", job_name=job)
    for (alert, severity), count in sorted(totals.alerts.items()):
        about = "Alerts raised so far."
        sheet.counter("alerts_raised", count, about, job_name=job, alert=alert, severity=severity)


def _cause(*, planned: bool) -> str:
    return "planned" if planned else "unplanned"


def _crew(sheet: Sheet, job: str, view: View, told: dict[str, Any]) -> None:
    raised = Counter((a.alert, a.severity) for a in view.status.alerts.values())
    for (alert, severity), count in sorted(raised.items()):
        sheet.gauge("alerts", count, "Alerts that are raised now.", job_name=job, alert=alert, severity=severity)
    for state, count in sorted(Counter(str(worker["state"]) for worker in told["workers"]).items()):
        sheet.gauge("workers", count, "Workers by state.", job_name=job, state=state)
    sheet.gauge("workers_wanted", view.status.wanted, "Active workers that were asked for.", job_name=job)
    sheet.gauge("nodes", sum(n.up for n in view.status.nodes.values()), "Nodes whose agent is up.", job_name=job)
    for worker in told["workers"]:
        if worker["state"] not in GONE and worker.get("slots") is not None:
            who = {"job_name": job, "worker": str(worker["worker"])}
            sheet.gauge("worker_slots", worker["slots"], "Slots of a step that a worker computes.", **who)
            about = "What a worker computes at one slot, the wait for others left out; recent mean."
            sheet.gauge("worker_slot_duration_seconds", worker["compute_seconds"], about, **who)
            about = "Since a worker's newest heartbeat; four come a second."
            sheet.gauge("worker_heartbeat_age_seconds", worker["silent"], about, **who)
