"""Publishes the agent's events, and records trace spans for the starts and exits of its workers.

The agent creates the trace of a worker's startup, because the worker may exit before the startup
completes. A worker's exit is recorded in the trace of the membership change that removed the
worker. That membership change can arrive before or after the process is reaped.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from reknit import telemetry
from reknit.bus.bus import Bus
from reknit.events import Event, JobFinished, WorkerDying, WorkerExited, WorldChanged
from reknit.job.status.exit_status import describe_exit_code

from .decision.state import Post

Process = tuple[str, int]
"""A worker ID and a PID."""


@dataclass(frozen=True, slots=True)
class _ExitRecord:
    start_ns: int
    ended: int
    description: str


class TracingPublisher:
    """Publishes the agent's events, and records spans for the starts and exits of this node's workers."""

    def __init__(self, node: str, run: str) -> None:
        self._node = node
        self._run = run
        self._arrival = ""
        """The traceparent that the node's initial workers share, until one of them has joined."""
        self._settled = False
        self._startup_traces: dict[str, str] = {}
        """The traceparent of each worker's startup, by worker ID."""
        self._members: set[Process] = set()
        self._removal_traces: dict[Process, str] = {}
        """For each former member, the traceparent of the membership change that removed it."""
        self._dying: dict[Process, int] = {}
        self._ends: dict[Process, _ExitRecord] = {}

    def startup_trace(self, worker: str) -> str:
        """Return the W3C `traceparent` under which the startup of a new worker process is traced."""
        if self._settled:
            trace = _start_trace("worker.started", {"worker": worker})
        else:
            trace = self._arrival = self._arrival or _start_trace(
                "node.started", {"node": self._node}
            )
        self._startup_traces[worker] = trace
        return trace

    def on_event(self, event: Event, trace: str) -> None:
        """Track which local workers are members, and which membership change removed each former member."""
        if (
            isinstance(event, WorldChanged)
            and event.run == self._run
            and event.status != "finished"
        ):
            inside = {(m.worker, m.pid) for m in event.members if m.node == self._node}
            self._settled = self._settled or (bool(inside) and event.status == "running")
        elif isinstance(event, JobFinished) and event.run == self._run:
            inside = set()
        else:
            return
        for process in self._members - inside:
            self._removal_traces[process] = trace
            self._record_exit_span(process)
        self._members = inside

    def post(self, bus: Bus, job: str, action: Post) -> None:
        """Queue an event for publishing, and record a trace span if the event reports an unexpected worker exit."""
        trace = ""
        match action.event:
            case WorkerDying(worker=worker, pid=pid):
                self._dying[worker, pid] = time.time_ns()
            case WorkerExited(worker=worker, pid=pid) as event:
                trace = self._record_exit((worker, pid), event)
        bus.post(job, action.event, id=action.id, trace=trace)

    def _record_exit(self, process: Process, event: WorkerExited) -> str:
        """Record a worker's exit for tracing.

        Returns the `traceparent` of its startup if it never joined the job.
        """
        now = time.time_ns()
        startup_trace = self._startup_traces.pop(event.worker, "")
        end = _ExitRecord(
            self._dying.pop(process, now),
            now,
            describe_exit_code(event.code, out_of_memory=event.out_of_memory),
        )
        if event.expected:
            self._removal_traces.pop(process, None)
            return ""
        self._ends[process] = end
        never = process not in self._members and process not in self._removal_traces
        if never:
            self._removal_traces[process] = startup_trace
        self._record_exit_span(process)
        return startup_trace if never else ""

    def _record_exit_span(self, process: Process) -> None:
        if process in self._ends and process in self._removal_traces:
            end = self._ends.pop(process)
            trace = self._removal_traces.pop(process)
            attributes: dict[str, telemetry.Value] = {"worker": process[0], "pid": process[1]}
            telemetry.add(
                trace,
                "agent.worker_exited",
                end.start_ns,
                end.ended,
                error=end.description,
                attributes=attributes,
            )


def _start_trace(name: str, attributes: dict[str, telemetry.Value]) -> str:
    root = telemetry.Root(name, attributes=attributes)
    root.send()
    return root.trace
