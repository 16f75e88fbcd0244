"""Converts the state of jobs, nodes, processes and brokers to Prometheus metrics."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from reknit.job.status.cluster import GONE
from reknit.job.status.json_report import report
from reknit.job.status.model import Status

from .counters import Histogram
from .state import View


class MetricSet:
    """Collects the metric families of one Prometheus scrape.

    Each call adds a sample to the named family. The first sample creates the family and determines
    its labels. Values of None are skipped.
    """

    def __init__(self) -> None:
        self._families: dict[str, Metric] = {}

    def __iter__(self) -> Iterator[Metric]:
        return iter(self._families.values())

    def _family(
        self, kind: Callable[..., Metric], name: str, help_text: str, labels: Iterable[str]
    ) -> Metric:
        if name not in self._families:
            self._families[name] = kind(f"reknit_{name}", help_text, labels=list(labels))
        return self._families[name]

    def gauge(self, name: str, value: float | None, help_text: str, /, **labels: str) -> None:
        """Add a value to the Prometheus gauge `name`, unless the value is None."""
        if value is not None:
            family = self._family(GaugeMetricFamily, name, help_text, labels)
            family.add_sample(family.name, labels, float(value))

    def counter(self, name: str, value: float | None, help_text: str, /, **labels: str) -> None:
        """Add a value to the Prometheus counter `name`, which omits the `_total` suffix."""
        if value is not None:
            family = self._family(CounterMetricFamily, name, help_text, labels)
            family.add_sample(f"{family.name}_total", labels, float(value))

    def histogram(self, name: str, value: Histogram, help_text: str, /, **labels: str) -> None:
        """Add a distribution of durations to the Prometheus histogram `name`."""
        family = self._family(HistogramMetricFamily, name, help_text, labels)
        assert isinstance(family, HistogramMetricFamily)
        family.add_metric(list(labels.values()), value.buckets(), value.seconds)


# --------------------------------------------------------------------------------------------- Jobs


STATES = (
    "starting",
    "running",
    "degraded",
    "paused",
    "interrupted",
    "stopping",
    "finishing",
    "completed",
    "failed",
    "stopped",
)


def add_job(metrics: MetricSet, job: str, view: View, now: float) -> None:
    """Add the Prometheus metrics of one job. `now` is the current monotonic time."""
    summary = report(view.status, now)
    _add_progress(metrics, job, summary)
    _add_workers_and_alerts(metrics, job, view, summary)
    _add_reduction_servers(metrics, job, summary)
    if view.is_abridged:
        return  # Prometheus would take a partial count for a reset, and the full count for a burst.
    if view.status.mode == "ring":
        _add_step_totals(metrics, job, view)
    _add_totals(metrics, job, view)
    _add_goodput(metrics, job, view.report())


def _add_progress(metrics: MetricSet, job: str, summary: dict[str, Any]) -> None:
    progress = summary["progress"]
    world = summary["world"]
    for state in STATES:
        metrics.gauge(
            "job_state",
            state == summary["state"],
            "1 for the job's current state, else 0.",
            job_name=job,
            state=state,
        )
    metrics.gauge(
        "step",
        progress["committed"],
        "Completed steps of the current run. Decreases after a restore.",
        job_name=job,
    )
    metrics.gauge("planned_steps", progress["steps"], "Total steps of the run.", job_name=job)
    metrics.gauge("epoch", progress["epoch"], "Current epoch, starting at 0.", job_name=job)
    metrics.gauge(
        "step_time_seconds",
        progress["step_seconds"],
        "Recent mean duration of a step.",
        job_name=job,
    )
    metrics.gauge(
        "snapshot_step",
        progress["snapshot_step"],
        "Step of the latest snapshot in memory.",
        job_name=job,
    )
    help_text = "Recent rate of the collectives of rank 0, in restart mode."
    metrics.gauge("collectives_per_second", progress["collective_rate"], help_text, job_name=job)
    help_text = (
        "Latest loss: the mean over all workers in ring mode, and the value from reknit.log in "
        "restart mode."
    )
    metrics.gauge("loss", progress["loss"], help_text, job_name=job)
    for name, value in progress["metrics"].items():
        help_text = "Latest value of a metric from reknit.log or step.log. NaN if it is not finite."
        sample = math.nan if value is None else value
        metrics.gauge("script_metric", sample, help_text, job_name=job, metric=name)
    metrics.gauge(
        "loss_finite",
        progress["loss_finite"],
        "1 if the loss is finite, 0 if it is NaN or infinite.",
        job_name=job,
    )
    metrics.gauge(
        "world_generation",
        world["generation"],
        "Current generation of the worker group.",
        job_name=job,
    )
    metrics.gauge(
        "checkpoint_step",
        summary["checkpoint"]["step"],
        "Step of the latest checkpoint, or -1 if there is none.",
        job_name=job,
    )


def _add_step_totals(metrics: MetricSet, job: str, view: View) -> None:
    """Add the totals that need a record of each step in the event log, which only ring mode has."""
    totals = view.totals
    metrics.counter(
        "steps", totals.steps, "Committed steps over all runs of the job.", job_name=job
    )
    metrics.counter("samples", totals.samples, "Samples in committed steps.", job_name=job)
    metrics.counter(
        "slots_recomputed",
        totals.recomputed,
        "Micro-batches that were recomputed after worker failures.",
        job_name=job,
    )
    metrics.histogram(
        "step_duration_seconds",
        totals.step_times,
        "Time between consecutive committed steps within a generation.",
        job_name=job,
    )


def _add_totals(metrics: MetricSet, job: str, view: View) -> None:
    totals = view.totals
    for planned, times in sorted(totals.recoveries.items()):
        help_text = "Time from detecting a membership change to the next committed step."
        metrics.histogram(
            "recovery_duration_seconds",
            times,
            help_text,
            job_name=job,
            cause=_cause(planned=planned),
        )
    for planned, count in sorted(totals.worlds.items()):
        cause = _cause(planned=planned)
        metrics.counter(
            "world_changes", count, "Membership changes, by cause.", job_name=job, cause=cause
        )
    for cause, count in sorted(totals.exits.items()):
        metrics.counter(
            "worker_failures",
            count,
            "Unexpected worker exits, by cause.",
            job_name=job,
            cause=cause,
        )
    metrics.histogram(
        "checkpoint_duration_seconds",
        totals.save_times,
        "Time from requesting a checkpoint to committing it.",
        job_name=job,
    )
    metrics.counter(
        "checkpoint_failures", totals.failed_saves, "Checkpoints that failed.", job_name=job
    )
    if totals.saved_at is not None:
        help_text = "Unix time at which the latest checkpoint was committed."
        metrics.gauge(
            "checkpoint_last_success_timestamp_seconds", totals.saved_at, help_text, job_name=job
        )
        metrics.gauge(
            "checkpoint_size_bytes",
            totals.saved_bytes,
            "Size of the latest checkpoint.",
            job_name=job,
        )
    for (alert, severity), count in sorted(totals.alerts.items()):
        help_text = "Number of times that an alert was raised."
        metrics.counter(
            "alerts_raised", count, help_text, job_name=job, alert=alert, severity=severity
        )


def _cause(*, planned: bool) -> str:
    return "planned" if planned else "unplanned"


def _add_workers_and_alerts(
    metrics: MetricSet, job: str, view: View, summary: dict[str, Any]
) -> None:
    raised = Counter((event.alert, event.severity) for event in view.status.alerts.values())
    for (alert, severity), count in sorted(raised.items()):
        metrics.gauge(
            "alerts",
            count,
            "Currently active alerts.",
            job_name=job,
            alert=alert,
            severity=severity,
        )

    states = Counter(str(worker["state"]) for worker in summary["workers"])
    for state, count in sorted(states.items()):
        metrics.gauge("workers", count, "Workers by state.", job_name=job, state=state)
    metrics.gauge(
        "workers_wanted",
        view.status.requested_workers,
        "Requested number of active workers.",
        job_name=job,
    )
    metrics.gauge(
        "nodes",
        sum(node.up for node in view.status.nodes.values()),
        "Nodes whose agent is up.",
        job_name=job,
    )
    for worker in summary["workers"]:
        if worker["state"] not in GONE and "slots" in worker:
            labels = {"job_name": job, "worker": str(worker["worker"])}
            metrics.gauge(
                "worker_slots",
                worker["slots"],
                "Micro-batches that a worker computes per step.",
                **labels,
            )
            help_text = (
                "Recent mean compute time of a worker per micro-batch, excluding waits for other "
                "workers."
            )
            metrics.gauge(
                "worker_slot_duration_seconds", worker["compute_seconds"], help_text, **labels
            )
            help_text = (
                "Time since a worker's latest heartbeat. Workers send four heartbeats per second."
            )
            metrics.gauge("worker_heartbeat_age_seconds", worker["silent"], help_text, **labels)


def _add_reduction_servers(metrics: MetricSet, job: str, summary: dict[str, Any]) -> None:
    for server in summary["reduction"]["servers"]:
        labels = {"job_name": job, "server": str(server["server"])}
        up = server["state"] != "silent"
        metrics.gauge(
            "reduction_server_up", up, "1 if a reduction server sends heartbeats, else 0.", **labels
        )
        help_text = "Fraction of the gradients that a reduction server adds."
        metrics.gauge("reduction_server_share", server["share"], help_text, **labels)
        if not up:
            continue  # Only heartbeats report the totals.
        help_text = "Chunks that a reduction server has added since its process started."
        metrics.counter("reduction_server_chunks", server["chunks"], help_text, **labels)
        help_text = "Bytes that a reduction server has received since its process started."
        metrics.counter(
            "reduction_server_received_bytes", server["received_bytes"], help_text, **labels
        )
        help_text = "All-reduces for which a reduction server failed to add its share."
        metrics.counter(
            "reduction_server_failed_rounds", server["failed_rounds"], help_text, **labels
        )
        help_text = (
            "Connections that a reduction server closed because of an invalid or stale frame."
        )
        metrics.counter(
            "reduction_server_rejected_connections", server["rejected"], help_text, **labels
        )


def _add_goodput(metrics: MetricSet, job: str, job_report: dict[str, Any]) -> None:
    if job_report["goodput"] is None or job_report["has_lost_events"]:
        return
    help_text = (
        "Share of the wall time that was training, from 0 to 1, over a run and the runs that it "
        "resumes."
    )
    metrics.gauge("goodput_ratio", job_report["goodput"], help_text, job_name=job)
    help_text = "1 if the goodput is an upper bound because the script does not use State, else 0."
    metrics.gauge(
        "goodput_is_upper_bound", job_report["goodput_is_upper_bound"], help_text, job_name=job
    )
    help_text = (
        "Wall time that was not training, by phase. It can decrease when a later event corrects "
        "an incident."
    )
    for phase in job_report["phases"]:
        if phase["phase"] != "training":
            metrics.gauge(
                "lost_seconds", phase["seconds"], help_text, job_name=job, phase=phase["phase"]
            )


# --------------------------------------------------------------------- Processes, brokers and nodes


@dataclasses.dataclass(frozen=True, slots=True)
class Process:
    """The latest reported memory and CPU use of one process."""

    kind: str  # `worker`, `agent`, or the name of a service.
    name: str  # The name of the worker or node, or the host of a service.
    memory: int  # Resident memory in bytes.
    cpu: float  # CPU seconds since the process started.


def processes_of(status: Status) -> Iterator[Process]:
    """Yield the resource use of a job's running workers and agents."""
    for worker in status.workers.values():
        if worker.heartbeat is not None and worker.state not in GONE:
            yield Process(
                "worker", worker.worker, worker.heartbeat.rss, worker.heartbeat.cpu_seconds
            )
    for node in status.nodes.values():
        if node.heartbeat is not None and node.up:
            yield Process("agent", node.node, node.heartbeat.rss, node.heartbeat.cpu_seconds)


def services_in(replies: Iterable[dict[str, Any]]) -> list[Process]:
    """Sum the resource use in `$SRV.STATS` replies for each service and host."""
    processes: dict[tuple[str, str], Process] = {}
    for reply in replies:
        kind = str(reply.get("name", "")).removeprefix("reknit-")
        endpoints = reply.get("endpoints") or [{}]
        data = endpoints[0].get("data") or {}
        metadata = reply.get("metadata") or {}
        host = str(metadata.get("node", ""))
        if "cpu_seconds" in data:
            previous = processes.get((kind, host), Process(kind, host, 0, 0.0))
            processes[kind, host] = Process(
                kind,
                host,
                previous.memory + int(data["rss"]),
                previous.cpu + float(data["cpu_seconds"]),
            )
    return list(processes.values())


def add_processes(metrics: MetricSet, job: str, processes: Iterable[Process]) -> None:
    """Add the memory and CPU metrics of processes.

    `job` is empty for services that are shared by all jobs.
    """
    for process in processes:
        labels = {"job_name": job, "process": process.kind, "name": process.name}
        metrics.gauge(
            "process_resident_memory_bytes",
            process.memory,
            "Resident memory of a process.",
            **labels,
        )
        metrics.counter(
            "process_cpu_seconds", process.cpu or None, "CPU time used by a process.", **labels
        )


def add_brokers(metrics: MetricSet, brokers: Iterable[dict[str, Any]]) -> None:
    """Add metrics for the statistics that the NATS brokers report."""
    for broker in brokers:
        name = str(broker["name"])
        labels = {"job_name": "", "process": "broker", "name": name}
        metrics.gauge(
            "process_resident_memory_bytes",
            broker.get("mem"),
            "Resident memory of a process.",
            **labels,
        )
        metrics.gauge(
            "broker_connections", broker.get("connections"), "Connections to a broker.", name=name
        )
        slow = "Connections that a broker closed because the client read too slowly."
        metrics.counter("broker_slow_consumers", broker.get("slow_consumers"), slow, name=name)
        store = broker.get("jetstream") or {}
        stats = store.get("stats") or {}
        config = store.get("config") or {}
        used = stats.get("storage")
        limit = config.get("max_storage")
        metrics.gauge("broker_store_bytes", used, "JetStream storage used by a broker.", name=name)
        metrics.gauge(
            "broker_store_limit_bytes", limit, "JetStream storage limit of a broker.", name=name
        )


def add_nodes(metrics: MetricSet, job: str, status: Status) -> None:
    """Add the available memory and the load average of a job's nodes."""
    for node in status.nodes.values():
        if node.heartbeat is not None and node.up:
            labels = {"job_name": job, "node": node.node}
            help_text = "Available memory of a node."
            metrics.gauge(
                "node_memory_available_bytes", node.heartbeat.memory_free, help_text, **labels
            )
            metrics.gauge(
                "node_load1", node.heartbeat.load, "One-minute load average of a node.", **labels
            )
