"""Converts the state of jobs, nodes, processes and brokers to Prometheus metrics."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from reknit.status.json_report import report
from reknit.status.status import GONE, Status

from .counters import Histogram
from .state import View


class MetricSet:
    """What one scrape gets: each call adds a row to the family of that name, which begins with its first row.

    Figures that are not known (None) are left out. The labels of a family are those of its first row.
    """

    def __init__(self) -> None:
        self._families: dict[str, Metric] = {}

    def __iter__(self) -> Iterator[Metric]:
        return iter(self._families.values())

    def gauge(self, name: str, figure: float | None, about: str, /, **labels: str) -> None:
        """What goes up and down."""
        if figure is not None:
            family = self._families.get(name) or GaugeMetricFamily(f"reknit_{name}", about, labels=list(labels))
            self._families[name] = family
            family.add_sample(family.name, labels, float(figure))

    def counter(self, name: str, figure: float | None, about: str, /, **labels: str) -> None:
        """What only grows; the name is said without `_total`."""
        if figure is not None:
            family = self._families.get(name) or CounterMetricFamily(f"reknit_{name}", about, labels=list(labels))
            self._families[name] = family
            family.add_sample(f"{family.name}_total", labels, float(figure))

    def histogram(self, name: str, figure: Histogram, about: str, /, **labels: str) -> None:
        """How durations are distributed."""
        family = self._families.get(name)
        if family is None:
            family = self._families[name] = HistogramMetricFamily(f"reknit_{name}", about, labels=list(labels))
        assert isinstance(family, HistogramMetricFamily)
        family.add_metric(list(labels.values()), figure.buckets(), figure.seconds)


# ----------------------------------------------------------------------------------------------------------------- Jobs


STATES = (
    *("starting", "running", "degraded", "paused", "interrupted", "stopping", "finishing"),
    *("completed", "failed", "stopped"),
)


def add_job(sheet: MetricSet, job: str, view: View, now: float) -> None:
    """Add what a scrape gets of one job; `now` is our monotonic time."""
    told = report(view.status, now)
    _place(sheet, job, told)
    _counted(sheet, job, view)
    _crew(sheet, job, view, told)


def _place(sheet: MetricSet, job: str, told: dict[str, Any]) -> None:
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


def _counted(sheet: MetricSet, job: str, view: View) -> None:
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


def _crew(sheet: MetricSet, job: str, view: View, told: dict[str, Any]) -> None:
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


# ----------------------------------------------------------------------------------------- Processes, brokers and nodes


@dataclasses.dataclass(frozen=True, slots=True)
class Process:
    """One process as it was heard last."""

    kind: str  # `worker`, `agent`, or a service's name
    name: str  # of the worker or node; the host of a service
    memory: int  # resident bytes
    cpu: float  # seconds of processor time since it began


def processes_of(status: Status) -> Iterator[Process]:
    """Workers and agents that are there."""
    for worker in status.workers.values():
        if worker.pulse is not None and worker.state not in GONE:
            yield Process("worker", worker.worker, worker.pulse.rss, worker.pulse.cpu_seconds)
    for node in status.nodes.values():
        if node.pulse is not None and node.up:
            yield Process("agent", node.node, node.pulse.rss, node.pulse.cpu_seconds)


def services_in(answers: Iterable[dict[str, Any]]) -> list[Process]:
    """Services of reknit's among those that answered `$SRV.STATS`; several of a kind on one host are added up."""
    found: dict[tuple[str, str], Process] = {}
    for answer in answers:
        kind = str(answer.get("name", "")).removeprefix("reknit-")
        endpoints = answer.get("endpoints") or [{}]
        data = endpoints[0].get("data") or {}
        host = str((answer.get("metadata") or {}).get("node", ""))
        if "cpu_seconds" in data:
            one = found.get((kind, host), Process(kind, host, 0, 0.0))
            found[kind, host] = Process(kind, host, one.memory + int(data["rss"]), one.cpu + float(data["cpu_seconds"]))
    return list(found.values())


def add_processes(sheet: MetricSet, job: str, processes: Iterable[Process]) -> None:
    """Add memory and processor time of each; services of no single job have an empty one."""
    for process in processes:
        who = {"job_name": job, "process": process.kind, "name": process.name}
        sheet.gauge("process_resident_memory_bytes", process.memory, "Resident memory of a process.", **who)
        sheet.counter("process_cpu_seconds", process.cpu, "Processor time that a process has used.", **who)


def add_brokers(sheet: MetricSet, brokers: Iterable[dict[str, Any]]) -> None:
    """Add what the brokers tell of themselves."""
    for broker in brokers:
        name = str(broker["name"])
        who = {"job_name": "", "process": "broker", "name": name}
        sheet.gauge("process_resident_memory_bytes", broker.get("mem"), "Resident memory of a process.", **who)
        sheet.gauge("broker_connections", broker.get("connections"), "Connections to a broker.", name=name)
        slow = "Connections that a broker has cut since they read too slowly."
        sheet.counter("broker_slow_consumers", broker.get("slow_consumers"), slow, name=name)
        store = broker.get("jetstream") or {}
        used, most = (store.get("stats") or {}).get("storage"), (store.get("config") or {}).get("max_storage")
        sheet.gauge("broker_store_bytes", used, "What a broker has stored.", name=name)
        sheet.gauge("broker_store_limit_bytes", most, "What it may store.", name=name)


def add_nodes(sheet: MetricSet, job: str, status: Status) -> None:
    """Add what agents tell of their machines."""
    for node in status.nodes.values():
        if node.pulse is not None and node.up:
            who = {"job_name": job, "node": node.node}
            about = "Memory of a node that programs may still get."
            sheet.gauge("node_memory_available_bytes", node.pulse.memory_free, about, **who)
            sheet.gauge("node_load1", node.pulse.load, "Load of a node over a minute.", **who)
