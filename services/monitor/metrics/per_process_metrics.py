"""The figures of processes: workers and agents tell theirs in heartbeats, services when they are asked. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator
from typing import Any

from reknit.status.status import GONE, Status

from .sheet import Sheet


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


def add_processes(sheet: Sheet, job: str, processes: Iterable[Process]) -> None:
    """Add memory and processor time of each; services of no single job have an empty one."""
    for process in processes:
        who = {"job_name": job, "process": process.kind, "name": process.name}
        sheet.gauge("process_resident_memory_bytes", process.memory, "Resident memory of a process.", **who)
        sheet.counter("process_cpu_seconds", process.cpu, "Processor time that a process has used.", **who)


def add_brokers(sheet: Sheet, brokers: Iterable[dict[str, Any]]) -> None:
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


def add_nodes(sheet: Sheet, job: str, status: Status) -> None:
    """Add what agents tell of their machines."""
    for node in status.nodes.values():
        if node.pulse is not None and node.up:
            who = {"job_name": job, "node": node.node}
            about = "Memory of a node that programs may still get."
            sheet.gauge("node_memory_available_bytes", node.pulse.memory_free, about, **who)
            sheet.gauge("node_load1", node.pulse.load, "Load of a node over a minute.", **who)
