"""Declares the Prometheus metrics, and collects their samples from jobs, services and brokers."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from reknit._utils import log
from reknit._utils.errors import ReknitError
from reknit._utils.version import VERSION
from reknit.bus.bus import Bus
from reknit.deploy.service_health import ServiceWatcher
from reknit.job.sampling.step_time_histogram import LAST_BUCKET, bound
from reknit.job.status.cluster import GONE
from reknit.job.status.report import MeasuredWorkerReport, StatusReport
from reknit.job.status.reporting import report

from .history import Histogram
from .notifications import Sender
from .state import StoredView, View

if TYPE_CHECKING:
    from prometheus_client.core import Metric

POLL_INTERVAL = 10.0
REPLY_TIMEOUT = 0.5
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
_log = log.get("monitor")

# The labels and the help text of each metric. Its name omits `reknit_` and a counter's `_total`.
_GAUGES = {
    "job_state": ("job_name state", "1 for the job's current state, else 0."),
    "step": ("job_name", "Completed steps of the current run. Decreases after a restore."),
    "planned_steps": ("job_name", "Total steps of the run."),
    "epoch": ("job_name", "Current epoch, starting at 0."),
    "step_time_seconds": ("job_name", "Recent mean duration of a step."),
    "snapshot_step": ("job_name", "Step of the latest snapshot in memory."),
    "collectives_per_second": (
        "job_name",
        "Recent rate of the collectives of rank 0, in restart mode.",
    ),
    "loss": (
        "job_name",
        (
            "Latest loss: the mean over all workers in ring mode, and the value from reknit.log in "
            "restart mode."
        ),
    ),
    "script_metric": (
        "job_name metric",
        "Latest value of a metric from reknit.log or step.log. NaN if it is not finite.",
    ),
    "loss_finite": ("job_name", "1 if the loss is finite, 0 if it is NaN or infinite."),
    "world_generation": ("job_name", "Current generation of the worker group."),
    "checkpoint_step": ("job_name", "Step of the latest checkpoint, or -1 if there is none."),
    "checkpoint_last_success_timestamp_seconds": (
        "job_name",
        "Unix time at which the latest checkpoint was committed.",
    ),
    "checkpoint_size_bytes": ("job_name", "Size of the latest checkpoint."),
    "alerts": ("job_name alert severity", "Currently active alerts."),
    "workers": ("job_name state", "Workers by state."),
    "workers_wanted": ("job_name", "Requested number of active workers."),
    "nodes": ("job_name", "Nodes whose agent is up."),
    "worker_slots": ("job_name worker", "Micro-batches that a worker computes per step."),
    "worker_slot_duration_seconds": (
        "job_name worker",
        "Recent mean compute time of a worker per micro-batch, excluding waits for other workers.",
    ),
    "worker_heartbeat_age_seconds": (
        "job_name worker",
        "Time since a worker's latest heartbeat. Workers send four heartbeats per second.",
    ),
    "reduction_server_up": ("job_name server", "1 if a reduction server sends heartbeats, else 0."),
    "reduction_server_share": (
        "job_name server",
        "Fraction of the gradients that a reduction server adds.",
    ),
    "goodput_ratio": (
        "job_name",
        (
            "Share of the wall time that was training, from 0 to 1, over a run and the runs that "
            "it resumes."
        ),
    ),
    "goodput_is_upper_bound": (
        "job_name",
        "1 if the goodput is an upper bound because the script does not use State, else 0.",
    ),
    "lost_seconds": (
        "job_name phase",
        (
            "Wall time that was not training, by phase. It can decrease when a later event "
            "corrects an incident."
        ),
    ),
    "process_resident_memory_bytes": ("job_name process name", "Resident memory of a process."),
    "broker_connections": ("name", "Connections to a broker."),
    "broker_store_bytes": ("name", "JetStream storage used by a broker."),
    "broker_store_limit_bytes": ("name", "JetStream storage limit of a broker."),
    "node_memory_available_bytes": ("job_name node", "Available memory of a node."),
    "node_load1": ("job_name node", "One-minute load average of a node."),
    "build_info": ("version", "Always 1. The version label holds the monitor's version."),
    "service_up": (
        "service",
        "1 if a service replies, 0 if it has not replied for about 20 seconds.",
    ),
}
_COUNTERS = {
    "steps": ("job_name", "Committed steps over all runs of the job."),
    "samples": ("job_name", "Samples in committed steps."),
    "slots_recomputed": ("job_name", "Micro-batches that were recomputed after worker failures."),
    "world_changes": ("job_name cause", "Membership changes, by cause."),
    "worker_failures": (
        "job_name cause",
        "Unexpected worker exits, by cause. A lost node counts once, as `node_lost`.",
    ),
    "checkpoint_failures": ("job_name", "Checkpoints that failed."),
    "alerts_raised": ("job_name alert severity", "Number of times that an alert was raised."),
    "reduction_server_chunks": (
        "job_name server",
        "Chunks that a reduction server has added since its process started.",
    ),
    "reduction_server_received_bytes": (
        "job_name server",
        "Bytes that a reduction server has received since its process started.",
    ),
    "reduction_server_failed_rounds": (
        "job_name server",
        "All-reduces for which a reduction server failed to add its share.",
    ),
    "reduction_server_rejected_connections": (
        "job_name server",
        "Connections that a reduction server closed because of an invalid or stale frame.",
    ),
    "process_cpu_seconds": ("job_name process name", "CPU time used by a process."),
    "broker_slow_consumers": (
        "name",
        "Connections that a broker closed because the client read too slowly.",
    ),
    "notifications": ("to outcome", "Alert notifications, by outcome."),
}
_HISTOGRAMS = {
    "step_duration_seconds": (
        "job_name",
        "Time between consecutive committed steps within a generation.",
    ),
    "recovery_duration_seconds": (
        "job_name cause",
        "Time from detecting a membership change to the next committed step.",
    ),
    "checkpoint_duration_seconds": (
        "job_name",
        "Time from requesting a checkpoint to committing it.",
    ),
}
METRICS = {"gauge": _GAUGES, "counter": _COUNTERS, "histogram": _HISTOGRAMS}

# The field of `ProgressReport` that supplies each of these metrics.
_PROGRESS = {
    "step": "committed",
    "planned_steps": "steps",
    "epoch": "epoch",
    "step_time_seconds": "step_seconds",
    "snapshot_step": "snapshot_step",
    "collectives_per_second": "collective_rate",
    "loss": "loss",
    "loss_finite": "loss_finite",
}

# The name of a metric, its value or None if that is unknown, and the values of its labels.
Samples = Iterator[tuple[Any, ...]]


@dataclass(eq=False)  # A collector must be hashable.
class Sources:
    """What the metrics and the dashboard read. This is also a Prometheus collector."""

    views: Callable[[], Mapping[str, View]]
    bus: Bus | None  # None if only the stored event log of a job is available.
    watcher: ServiceWatcher = field(default_factory=ServiceWatcher)
    senders: Sequence[Sender] = ()
    is_ready: Callable[[], bool] = lambda: True
    clock: Callable[[], float] = time.monotonic
    # What the dashboard shows instead of the views while they are outdated.
    replacement: Callable[[], StoredView | None] = lambda: None
    polled: Sequence[tuple[Any, ...]] = ()  # The latest samples of the services and brokers.

    async def poll(self, bus: Bus) -> None:
        """Request the statistics of the services and brokers, until the task is canceled."""
        while True:
            try:
                services = await bus.discover_services(REPLY_TIMEOUT, "STATS")
                self.polled = [
                    *service_samples(list(services.values())),
                    *broker_samples(await bus.broker_statistics(REPLY_TIMEOUT)),
                ]
            except ReknitError:
                pass  # The samples remain while the broker is down.
            except Exception as error:  # noqa: BLE001 - A malformed reply must not stop the polling.
                _log.warning("failed to parse process statistics", error=repr(error))
            await asyncio.sleep(POLL_INTERVAL)

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics that have a value."""
        from prometheus_client import Metric  # noqa: PLC0415 - Only a scrape needs it.

        samples = defaultdict(list)
        for name, value, *labels in self._samples():
            if value is not None:
                samples[name].append((value, labels))
        for kind, declarations in METRICS.items():
            for name, (label_names, help_text) in declarations.items():
                metric = Metric(f"reknit_{name}", help_text, kind)
                for value, labels in samples[name]:
                    _add_sample(metric, dict(zip(label_names.split(), labels, strict=True)), value)
                if metric.samples:
                    yield metric

    def _samples(self) -> Samples:
        yield "build_info", 1, VERSION
        for job, view in self.views().items():
            summary = report(view.status, self.clock())
            for name, value, *labels in (
                *_job(view, summary),
                *_cluster(view, summary),
                *_totals(view),
            ):
                yield name, value, job, *labels
        for service, is_up in self.watcher.health.items():
            yield "service_up", is_up, service
        for sender in self.senders:
            yield "notifications", sender.sent, sender.recipient, "sent"
            yield "notifications", sender.dropped, sender.recipient, "dropped"
        yield from self.polled


def _add_sample(metric: Metric, labels: dict[str, str], value: float | Histogram) -> None:
    name = metric.name
    if not isinstance(value, Histogram):
        metric.add_sample(f"{name}_total" if metric.type == "counter" else name, labels, value)
        return
    cumulative = 0
    for index in range(LAST_BUCKET):
        cumulative += value.counts[index]
        metric.add_sample(f"{name}_bucket", labels | {"le": repr(bound(index))}, cumulative)
    metric.add_sample(f"{name}_bucket", labels | {"le": "+Inf"}, value.counts.total())
    metric.add_sample(f"{name}_count", labels, value.counts.total())
    metric.add_sample(f"{name}_sum", labels, value.seconds)


# The next three functions omit the first label, which is the name of the job.


def _job(view: View, summary: StatusReport) -> Samples:
    for state in STATES:
        yield "job_state", state == summary.state, state
    for name, field_name in _PROGRESS.items():
        yield name, getattr(summary.progress, field_name)
    for name, value in summary.progress.metrics.items():
        yield "script_metric", math.nan if value is None else value, name
    yield "world_generation", summary.world.generation
    yield "checkpoint_step", summary.checkpoint.step
    yield "workers_wanted", view.status.requested_workers
    for state, count in Counter(worker.state for worker in summary.workers).items():
        yield "workers", count, state
    for labels, count in Counter((alert.alert, alert.severity) for alert in summary.alerts).items():
        yield "alerts", count, *labels


def _cluster(view: View, summary: StatusReport) -> Samples:
    for row in summary.workers:
        name = row.worker
        worker = view.status.workers[name].heartbeat
        if worker and isinstance(row, MeasuredWorkerReport) and row.state not in GONE:
            yield "worker_slots", row.slots, name
            yield "worker_slot_duration_seconds", row.compute_seconds, name
            yield "worker_heartbeat_age_seconds", row.silent, name
            yield from _process(worker.rss, worker.cpu_seconds, "worker", name)

    yield "nodes", len(view.status.nodes_up)
    for name, agent in view.status.node_heartbeats.items():
        yield "node_memory_available_bytes", agent.memory_free, name
        yield "node_load1", agent.load, name
        yield from _process(agent.rss, agent.cpu_seconds, "agent", name)

    for server in summary.reduction.servers:
        name = server.server
        is_up = server.state != "silent"
        yield "reduction_server_up", is_up, name
        yield "reduction_server_share", server.share, name
        if is_up:  # Only heartbeats report the totals.
            yield "reduction_server_chunks", server.chunks, name
            yield "reduction_server_received_bytes", server.received_bytes, name
            yield "reduction_server_failed_rounds", server.failed_rounds, name
            yield "reduction_server_rejected_connections", server.rejected, name


def _totals(view: View) -> Samples:
    if view.status.is_abridged:
        return  # Prometheus would take a partial count for a reset, and the full count for a burst.
    # These start at 0, so that Prometheus notices their first increase.
    names = ["checkpoint_failures", "checkpoint_duration_seconds"]
    if view.status.mode == "ring":  # Only ring mode records each step in the event log.
        names += ["steps", "samples", "slots_recomputed", "step_duration_seconds"]
    totals: dict[tuple[str, ...], float | Histogram] = {
        (name,): Histogram() if name in _HISTOGRAMS else 0 for name in names
    }
    # No agent reports the exits of a lost node's workers.
    lost_nodes = view.history.totals.get(("alerts_raised", "node-lost", "warning"), 0)
    totals["worker_failures", "node_lost"] = lost_nodes
    for (name, *labels), value in (totals | view.history.totals | view.history.histograms).items():
        yield name, value, *labels

    summary = view.report()
    if summary["goodput"] is not None and not summary["has_lost_events"]:
        yield "goodput_ratio", summary["goodput"]
        yield "goodput_is_upper_bound", summary["goodput_is_upper_bound"]
        for phase in summary["phases"]:
            if phase["phase"] != "training":
                yield "lost_seconds", phase["seconds"], phase["phase"]


def _process(memory: float, cpu_seconds: float, *labels: str) -> Samples:
    yield "process_resident_memory_bytes", memory, *labels
    yield "process_cpu_seconds", cpu_seconds or None, *labels


def service_samples(replies: Sequence[dict[str, Any]]) -> Samples:
    """Sum the resource use in `$SRV.STATS` replies for each service and host."""
    instances = defaultdict(list)
    for reply in replies:
        match reply:
            case {"name": name, "endpoints": [{"data": {"rss": rss, "cpu_seconds": cpu}}, *_]}:
                host = str((reply.get("metadata") or {}).get("node", ""))
                instances[name.removeprefix("reknit-"), host].append((rss, cpu))
    for labels, usage in instances.items():
        memory, cpu_seconds = zip(*usage, strict=True)
        yield from _process(sum(memory), sum(cpu_seconds), "", *labels)


def broker_samples(brokers: Sequence[dict[str, Any]]) -> Samples:
    """Convert the statistics that the brokers report."""
    for broker in brokers:
        name = str(broker["name"])
        store = broker.get("jetstream") or {}
        yield "process_resident_memory_bytes", broker.get("mem"), "", "broker", name
        yield "broker_connections", broker.get("connections"), name
        yield "broker_slow_consumers", broker.get("slow_consumers"), name
        yield "broker_store_bytes", (store.get("stats") or {}).get("storage"), name
        yield "broker_store_limit_bytes", (store.get("config") or {}).get("max_storage"), name
