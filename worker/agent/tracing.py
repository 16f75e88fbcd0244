"""Records the agent's spans, and selects the trace of each event that it publishes.

The agent's work belongs to the trace of a membership change, which often arrives only afterward.
A span is therefore kept as a function that takes the traceparent.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from reknit import events, telemetry
from reknit.job.status.text import describe_exit_code, signal_name

_Span = Callable[[str], None]
_Process = tuple[str, int]  # The worker and the PID.


def _span(
    name: str, start_ns: int, error: str = "", service: str = "", **attributes: telemetry.Value
) -> _Span:
    """Return a span that ends now."""
    end_ns = time.time_ns()
    return lambda trace: telemetry.add(
        trace, name, start_ns, end_ns, error=error, attributes=attributes, service=service
    )


def _describe_exit(event: events.WorkerExited) -> tuple[str, str]:
    """Return the name and the error message of the span of an unexpected exit."""
    if event.error:
        name = "lost a peer" if event.error.communication else "raised an exception"
        return name, event.error.summary
    error = describe_exit_code(event.code, out_of_memory=event.out_of_memory)
    if event.out_of_memory:
        return "ran out of memory", error
    return f"killed by {signal_name(event.code)}" if event.code < 0 else "exited", error


def _start_trace(name: str, **attributes: str) -> str:
    root = telemetry.Root(name, attributes=attributes)
    root.send()
    return root.trace


class Tracer:
    """The spans of one node's workers."""

    def __init__(self, node: str, run: str) -> None:
        self._node = node
        self._run = run
        self._members: set[_Process] = set()
        self._has_joined = self._is_spare = False
        self._node_trace = ""  # The node's first workers share it, until one of them has joined.
        self._startup_traces: dict[str, str] = {}

        # The exit of a member and its removal arrive in either order.
        self._dying_ns: dict[_Process, int] = {}
        self._exits: dict[_Process, _Span | None] = {}  # An expected exit has no span.
        self._removal_traces: dict[_Process, str] = {}

        self._world_trace = ""
        self._attempt_trace = ""  # It ends with the attempt's first checkpoint.
        self._phase_starts: dict[str, int] = {}
        self._phases: dict[str, _Span] = {}

    def start_worker(self, worker: str) -> str:
        """Start the trace of a ring worker's startup, during which the worker may die."""
        if self._has_joined:
            trace = _start_trace("worker.started", worker=worker)
        else:
            trace = self._node_trace or _start_trace("node.started", node=self._node)
            self._node_trace = trace
        self._startup_traces[worker] = trace
        return trace

    def extend_phase(self, name: str) -> None:
        """Make a phase of the next restart last from the first such call until now."""
        self._phases[name] = _span(name, self._phase_starts.setdefault(name, time.time_ns()))

    def start_attempt(self) -> None:
        """Record the phases in the trace of the membership change that has started the ranks."""
        self._attempt_trace = self._world_trace
        for span in self._phases.values():
            span(self._attempt_trace)
        self._forget_phases()

    def _forget_phases(self) -> None:
        self._phases = {}
        self._phase_starts = {}

    def on_event(self, event: events.Event, trace: str) -> None:
        """Attribute the exit of each former member to the change that has removed it."""
        match event:
            case events.WorldChanged(run=self._run) if event.status != "finished":
                self._world_trace = trace
                members = {
                    (member.worker, member.pid)
                    for member in event.members
                    if member.node == self._node
                }
                if self._is_spare:  # Its earlier work is no part of this restart.
                    self._forget_phases()
                self._is_spare = event.status == "running" and not members
                self._has_joined |= event.status == "running" and bool(members)
            case events.JobFinished(run=self._run):
                members = set()
            case _:
                return
        for process in self._members - members:
            if process not in self._exits:
                self._removal_traces[process] = trace
            elif span := self._exits.pop(process):
                span(trace)
        self._members = members

    def on_post(self, event: events.Event) -> str:
        """Observe an event of this agent, and return its traceparent, which may be empty."""
        match event:
            case events.WorkerDying():
                self._dying_ns[event.worker, event.pid] = time.time_ns()
            case events.WorkerExited():
                return self._on_exit(event)
            case events.MilestoneReached() | events.ResumeChecked() | events.CheckpointFailed():
                return self._attempt_trace
            case events.CheckpointCommitted():
                trace, self._attempt_trace = self._attempt_trace, ""
                return trace
        return ""

    def _on_exit(self, event: events.WorkerExited) -> str:
        process = worker, pid = event.worker, event.pid
        start_ns = self._dying_ns.pop(process, time.time_ns())
        startup_trace = self._startup_traces.pop(worker, "")
        removal_trace = self._removal_traces.pop(process, None)
        span = None
        if not event.expected:
            name, error = _describe_exit(event)
            span = _span(name, start_ns, error, f"worker {worker}", worker=worker, pid=pid)

        if process in self._members:
            self._exits[process] = span
        elif span and removal_trace is not None:
            span(removal_trace)
        elif span:  # The process has never joined.
            span(startup_trace)
            return startup_trace
        return ""
