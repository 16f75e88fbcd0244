"""Measures the health of a node, and builds its heartbeats."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

import psutil

from reknit.config.child_process_env import AgentContext
from reknit.events import (
    NodeHeartbeat,
)

from .gossip_transport import GossipTransport
from .local_workers import LocalWorkers
from .node_resources import measure_resources
from .ranks import Ranks
from .snapshot_store import SnapshotStore
from .standbys import Standbys


@dataclass(frozen=True, slots=True)
class HeartbeatSources:
    """The parts of the agent that contribute fields to a heartbeat."""

    gossip: GossipTransport
    snapshots: SnapshotStore
    ranks: Ranks
    standbys: Standbys


class NodeReporter:
    """Keeps the latest measurements of a node, which its heartbeats contain."""

    def __init__(
        self,
        context: AgentContext,
        workers: LocalWorkers,
        sources: HeartbeatSources,
        report: Callable[[str], None],
    ) -> None:
        self._context = context
        self._workers = workers
        self._sources = sources
        self._report = report
        self._process_states: dict[str, str] = {}  # The kernel's state letters at the last tick.
        self._own_process = psutil.Process()
        self._state_directory_problem: str | None = None
        self._resources = measure_resources((), context.memory_bytes)

    @property
    def free_memory(self) -> int:
        """The node's free memory in bytes at the latest `refresh_resources`."""
        return self._resources["memory_free"]

    def refresh_resources(self) -> None:
        """Measure the node's free resources."""
        self._resources = measure_resources(
            self._workers.pids().values(), self._context.memory_bytes
        )

    def record_process_states(self, states: Mapping[str, str]) -> None:
        """Record the kernel's state letter of each worker."""
        self._process_states = dict(states)

    def report_state_directory(self) -> None:
        """Record the state directory's health for heartbeats, and print a failure or recovery."""
        problem = self._workers.logs.problem
        is_usable = problem is None
        was_usable = self._state_directory_problem is None
        if is_usable != was_usable:
            self._report(problem or "the state directory works again")
        self._state_directory_problem = problem

    def heartbeat(self) -> NodeHeartbeat:
        """Return a heartbeat with the latest measurements."""
        return NodeHeartbeat(
            node=self._context.node,
            workers=self._process_states,
            rss=self._own_process.memory_info().rss,
            cpu_seconds=time.process_time(),
            **self._resources,
            disk_free=self._workers.logs.free_bytes,
            state_directory_problem=self._state_directory_problem,
            **self._sources.gossip.report(),
            **self._sources.snapshots.heartbeat_fields(),
            ranks=self._sources.ranks.heartbeats(),
            standbys=self._sources.standbys.status,
            progress=self._sources.ranks.progress(),
        )
