"""Publishes the agent's events, and records trace spans for the starts and exits of its workers.

The agent creates the trace of a worker's startup, because the worker may exit before the startup
completes. A worker's exit is recorded in the trace of the membership change that removed the
worker. That membership change can arrive before or after the process is reaped.
"""

from __future__ import annotations

import time
from collections import defaultdict
from dataclasses import dataclass
from typing import NamedTuple

from reknit import telemetry
from reknit.bus.bus import Bus
from reknit.events import Event, JobFinished, WorkerDying, WorkerExited, WorldChanged
from reknit.job.status.text import describe_exit_code

from .decision.actions import Post


class _Process(NamedTuple):
    worker: str
    pid: int


@dataclass(frozen=True, slots=True)
class _ExitRecord:
    start_ns: int
    end_ns: int
    description: str


@dataclass(slots=True)
class _Departure:
    """What is known about the end of a process. Its exit and its removal arrive in either order."""

    dying_ns: int | None = None  # When it was reported as dying, since the epoch.
    has_exited: bool = False
    unexpected_exit: _ExitRecord | None = None
    removal_trace: str | None = None  # The traceparent of the membership change that removed it.


class TracingPublisher:
    """Publishes the agent's events, and records spans for the starts and exits of its workers."""

    def __init__(self, node: str, run: str) -> None:
        self._node = node
        self._run = run
        # The traceparent that the node's initial workers share, until one of them has joined.
        self._node_trace: str | None = None

        self._has_node_joined = False
        # The traceparent of each worker's startup, by worker ID.
        self._startup_traces: dict[str, str] = {}
        # The local processes in the latest membership.
        self._members: set[_Process] = set()
        self._departures: defaultdict[_Process, _Departure] = defaultdict(_Departure)

    def start_startup_trace(self, worker: str) -> str:
        """Return the W3C `traceparent` for the startup of a new worker process."""
        if self._has_node_joined:
            trace = _start_trace("worker.started", {"worker": worker})
        else:
            if self._node_trace is None:
                self._node_trace = _start_trace("node.started", {"node": self._node})
            trace = self._node_trace
        self._startup_traces[worker] = trace
        return trace

    def on_event(self, event: Event, trace: str) -> None:
        """Track the local members, and the membership change that removed each former member."""
        match event:
            case WorldChanged(run=self._run) if event.status != "finished":
                members = {
                    _Process(member.worker, member.pid)
                    for member in event.members
                    if member.node == self._node
                }
                if members and event.status == "running":
                    self._has_node_joined = True
            case JobFinished(run=self._run):
                members = set()
            case _:
                return

        for process in self._members - members:
            departure = self._departures[process]
            departure.removal_trace = trace
            if departure.has_exited:
                self._finish_departure(process, trace)
        for process in members & self._departures.keys():  # An evicted process may rejoin.
            self._departures[process].removal_trace = None
        self._members = members

    def post(self, bus: Bus, job: str, action: Post) -> None:
        """Queue an event for publishing, and record a span if it reports an unexpected exit."""
        trace = ""
        match action.event:
            case WorkerDying(worker=worker, pid=pid):
                self._departures[_Process(worker, pid)].dying_ns = time.time_ns()
            case WorkerExited(worker=worker, pid=pid) as event:
                trace = self._record_exit(_Process(worker, pid), event)
        bus.post(job, action.event, id=action.id, trace=trace)

    def _record_exit(self, process: _Process, event: WorkerExited) -> str:
        """Record a worker's exit for tracing.

        Returns the `traceparent` of its startup if it exited unexpectedly before it joined the job,
        and otherwise an empty string.
        """
        now = time.time_ns()
        startup_trace = self._startup_traces.pop(event.worker, "")
        departure = self._departures[process]
        departure.has_exited = True
        if not event.expected:
            start = now if departure.dying_ns is None else departure.dying_ns
            description = describe_exit_code(event.code, out_of_memory=event.out_of_memory)
            departure.unexpected_exit = _ExitRecord(start, now, description)

        if departure.removal_trace is not None:
            self._finish_departure(process, departure.removal_trace)
            return ""
        if process in self._members:  # Its removal finishes the departure.
            return ""
        self._finish_departure(process, startup_trace)
        return "" if event.expected else startup_trace

    def _finish_departure(self, process: _Process, trace: str) -> None:
        """Forget a process, and add a span to `trace` if its exit was unexpected."""
        end = self._departures.pop(process).unexpected_exit
        if end is not None:
            attributes: dict[str, telemetry.Value] = {"worker": process.worker, "pid": process.pid}
            telemetry.add(
                trace,
                "agent.worker_exited",
                end.start_ns,
                end.end_ns,
                error=end.description,
                attributes=attributes,
            )


def _start_trace(name: str, attributes: dict[str, telemetry.Value]) -> str:
    root = telemetry.Root(name, attributes=attributes)
    root.send()
    return root.trace
