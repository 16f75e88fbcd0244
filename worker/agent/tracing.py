"""Publishes the agent's events, and traces the starts and exits of its workers.

The agent opens the story of a worker's coming: it outlives the worker. How a member ended is told in the trace of the
world that went on without it; that world may come before the process is reaped, or after.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from reknit.bus.bus import Bus
from reknit.events import Event, JobFinished, WorkerDying, WorkerExited, WorldChanged
from reknit.runtime import telemetry
from reknit.status.exit_status import in_words

from .decision.state import Post

Process = tuple[str, int]
"""Worker and pid."""


@dataclass(frozen=True, slots=True)
class _End:
    began: int
    ended: int
    words: str


class TracingPublisher:
    """Posts events and keeps the traces of this node's workers."""

    def __init__(self, node: str, run: str) -> None:
        self._node, self._run = node, run
        self._arrival = ""
        """traceparent that the node's first workers come in, until one of them is a member."""
        self._settled = False
        self._coming: dict[str, str] = {}
        """Worker -> traceparent of its coming."""
        self._inside: set[Process] = set()
        self._without: dict[Process, str] = {}
        """Members before -> traceparent of the world that went on without them."""
        self._dying: dict[Process, int] = {}
        self._ends: dict[Process, _End] = {}

    def comes(self, worker: str) -> str:
        """A worker's process is asked for: return the traceparent of its coming."""
        if self._settled:
            trace = _begun("worker.started", {"worker": worker})
        else:
            trace = self._arrival = self._arrival or _begun("node.started", {"node": self._node})
        self._coming[worker] = trace
        return trace

    def heard(self, event: Event, trace: str) -> None:
        """An event of the log: who of ours is in the world, and which world went on without whom."""
        if isinstance(event, WorldChanged) and event.run == self._run and event.status != "finished":
            inside = {(m.worker, m.pid) for m in event.members if m.node == self._node}
            self._settled = self._settled or (bool(inside) and event.status == "running")
        elif isinstance(event, JobFinished) and event.run == self._run:
            inside = set()
        else:
            return
        for process in self._inside - inside:
            self._without[process] = trace
            self._tell(process)
        self._inside = inside

    def post(self, bus: Bus, job: str, action: Post) -> None:
        """Put an event into the outbox."""
        trace = ""
        match action.event:
            case WorkerDying(worker=worker, pid=pid):
                self._dying[worker, pid] = time.time_ns()
            case WorkerExited(worker=worker, pid=pid) as event:
                trace = self._ended((worker, pid), event)
        bus.post(job, action.event, id=action.id, trace=trace)

    def _ended(self, process: Process, event: WorkerExited) -> str:
        """Note how it ended; return the traceparent of its coming if it never became a member."""
        now = time.time_ns()
        coming = self._coming.pop(event.worker, "")
        end = _End(self._dying.pop(process, now), now, in_words(event.code, out_of_memory=event.out_of_memory))
        if event.expected:
            self._without.pop(process, None)
            return ""
        self._ends[process] = end
        never = process not in self._inside and process not in self._without
        if never:
            self._without[process] = coming
        self._tell(process)
        return coming if never else ""

    def _tell(self, process: Process) -> None:
        if process in self._ends and process in self._without:
            end, trace = self._ends.pop(process), self._without.pop(process)
            about: dict[str, telemetry.Value] = {"worker": process[0], "pid": process[1]}
            telemetry.add(trace, "agent.worker_exited", end.began, end.ended, error=end.words, attributes=about)


def _begun(name: str, about: dict[str, telemetry.Value]) -> str:
    root = telemetry.Root(name, attributes=about)
    root.send()
    return root.trace
