"""Decides which worker is the main process in the setup of a Trainer's script.

The *setup* lasts from the script's first line to its worker's registration. Each worker derives the
same roles from the order of the event log, so no service takes part.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from reknit import events

KINDS = (
    "job.submitted",
    "node.joined",
    "node.left",
    "worker.setup",
    "worker.registered",
    "worker.dying",
    "worker.exited",
    "world.changed",
)
"""The events that an `Election` needs."""

BarrierState = Literal["open", "closed", "abandoned"]
"""A barrier is `abandoned` if no process exists that could open it."""


@dataclass(slots=True)
class Process:
    """A worker's current process."""

    node: str
    pid: int
    is_main: bool = False
    is_local_main: bool = False
    has_registered: bool = False
    opened: set[str] = field(default_factory=set)  # The barriers that it has passed.


class Election:
    """The first worker that asks is the main process, unless it joins a running ring.

    The first one on each node is that node's local main process, unless the node has already
    completed a setup.
    """

    def __init__(self, run: str) -> None:
        self._run = run
        self._processes: dict[str, Process] = {}
        self._joined_at: dict[str, int] = {}  # The sequence number of each node's `node.joined`.
        self._prepared_nodes: set[str] = set()
        self._is_main_needed = False  # The ring is running, but cannot continue without a setup.
        # A log that replaces a lost one does not show at first that a ring is running. Requests
        # for a role are ignored until it does, and the workers repeat them.
        self._is_complete = False

    def process(self, worker: str, pid: int) -> Process | None:
        """Return a process if it is known and alive."""
        process = self._processes.get(worker)
        return process if process and process.pid == pid else None

    def barrier(self, name: str, node: str | None = None) -> BarrierState:
        """Return the state of a barrier of the main process, or of a node's local main process."""
        if owner := self._main(node):
            return "open" if owner.has_registered or name in owner.opened else "closed"
        return "open" if self._is_prepared(node) else "abandoned"

    def apply(self, event: events.Event, seq: int) -> None:
        """Process the next event of the log."""
        match event:
            case events.JobSubmitted(run=self._run, continuation=continuation):
                self._is_complete = not (continuation and continuation.inherits_world)
            case events.SetupReached(run=self._run):
                self._on_setup(event)
            case events.WorkerRegistered(run=self._run):
                process = self.process(event.worker, event.pid) or Process(event.node, event.pid)
                self._processes[event.worker] = process
                process.has_registered = True
                self._prepared_nodes.add(event.node)
                self._is_main_needed &= not process.is_main
            case events.WorkerDying():
                for worker, pid in {event.worker: event.pid, **event.others}.items():
                    self._remove(worker, pid)
            case events.WorkerExited():
                self._remove(event.worker, event.pid)
            case events.WorldChanged(run=self._run):
                self._on_world(event)
            case events.AgentJoined():
                self._joined_at[event.node] = seq
                if not event.is_reregistration:
                    self._remove_node(event.node)
            case events.AgentLeft():
                joined_at = event.own_join_seq or event.lost_join_seq
                if joined_at in (0, self._joined_at.get(event.node)):
                    self._remove_node(event.node)

    def _on_setup(self, event: events.SetupReached) -> None:
        process = self.process(event.worker, event.pid)
        if event.stage == "successor_failed":
            self._is_main_needed |= self._main() is None
        elif event.stage == "barrier" and process:
            process.opened.add(event.barrier)
        elif event.stage == "start" and not process and self._is_complete:
            self._processes.pop(event.worker, None)
            is_main = not self._main() and (self._is_main_needed or not self._is_prepared())
            is_first_on_node = not self._main(event.node) and not self._is_prepared(event.node)
            self._processes[event.worker] = Process(
                event.node, event.pid, is_main, is_local_main=is_main or is_first_on_node
            )

    def _on_world(self, world: events.WorldChanged) -> None:
        if not self._is_complete:
            self._is_complete = True
            for member in world.members:
                inherited = Process(member.node, member.pid, has_registered=True)
                self._processes.setdefault(member.worker, inherited)
                self._prepared_nodes.add(member.node)
        for worker in set(world.removed).difference(member.worker for member in world.members):
            # A process that has not registered is already the replacement.
            if worker in self._processes and self._processes[worker].has_registered:
                del self._processes[worker]

    def _main(self, node: str | None = None) -> Process | None:
        for process in self._processes.values():
            if process.is_main if node is None else process.is_local_main and process.node == node:
                return process
        return None

    def _is_prepared(self, node: str | None = None) -> bool:
        """Return whether a node has completed a setup, or by default, whether a ring is running."""
        if node is not None:
            return node in self._prepared_nodes
        return any(process.has_registered for process in self._processes.values())

    def _remove(self, worker: str, pid: int) -> None:
        if self.process(worker, pid):
            del self._processes[worker]

    def _remove_node(self, node: str) -> None:
        self._prepared_nodes.discard(node)  # The next agent may have another disk.
        self._processes = {
            worker: process for worker, process in self._processes.items() if process.node != node
        }
