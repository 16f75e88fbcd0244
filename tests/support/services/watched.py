"""A reducer harness for the monitor that simulates a job whose heartbeats the test can override."""

from __future__ import annotations

import dataclasses
from typing import Any

from reknit.bus.reducer_types import ReducerInput
from reknit.events import (
    Alert,
    JobSubmitted,
    NodeHeartbeat,
    RunConfiguration,
    StepsCommitted,
    WorkerHeartbeat,
)
from reknit.job.sampling.micro_batch_assignment import split
from reknit.job.status.model import Status
from reknit.services.monitor.decide import decide
from reknit.services.monitor.state import View
from support.services.history import member, registered, world
from support.services.reducer_harness import ReducerHarness

TERMS = RunConfiguration(slots=4, micro_batch=2, samples=800, epochs=10, seed=1)


class MonitoredJob(ReducerHarness[View]):
    """A simulated run with one worker per node, as input for the monitor's reducer."""

    def __init__(self, *workers: str, **spec: Any) -> None:
        super().__init__(decide, fresh())
        self.workers = list(workers)
        self.incarnations = dict.fromkeys(workers, 1)
        self.generation = 1
        self.step = 0
        self.free = 8 << 30
        self.disks: dict[str, int] = {}
        """Free disk space in bytes, by node. Other nodes do not report it."""
        self.state_directory_problems: dict[str, str] = {}
        self.pressure: dict[str, float] = {}
        """The fraction of time that each node is stalled on memory."""
        self.misses: dict[str, tuple[str, ...]] = {}
        """The nodes that do not respond to each node's pings."""
        self.isolated: set[str] = set()
        """The nodes that report themselves as isolated."""
        self.publish(
            JobSubmitted(run="r1", script="t.py", **({"max_nodes": len(workers)} | spec)),
            *(registered(w, TERMS) for w in workers),
        )
        self.publish(world(1, *(member(w) for w in workers)))
        self.tick(0.25)

    def _deliver(self, reducer_input: ReducerInput) -> None:
        super()._deliver(
            dataclasses.replace(reducer_input, broker_time=self.now)
        )  # The broker's clock matches the monitor's clock.

    def advance(
        self,
        seconds: float,
        *,
        silent: tuple[str, ...] = (),
        steps: int = 1,
        commit: bool = True,
        **overrides: dict[str, Any],
    ) -> None:
        """Advance the time by `seconds`, and send heartbeats from all workers and nodes.

        Args:
            silent: The workers and nodes that send no heartbeats.
            **overrides: For each heartbeat field to override, the values by worker.
        """
        if not steps and "phase" not in overrides:  # The ring has stalled.
            overrides["phase"] = dict.fromkeys(self.workers, "reduce")
        for _ in range(int(seconds * 4)):
            self.tick(0.25)
            for worker in self.workers:
                if worker not in silent:
                    self.heartbeat(
                        self._heartbeat(
                            worker, {f: by[worker] for f, by in overrides.items() if worker in by}
                        )
                    )
                node = member(worker).node
                if node not in silent:
                    self.heartbeat(
                        NodeHeartbeat(
                            node=node,
                            workers={worker: "S"},
                            memory_free=self.free,
                            disk_free=self.disks.get(node),
                            state_directory_problem=self.state_directory_problems.get(node),
                            pressure={"memory": self.pressure.get(node, 0.0)},
                            silent=self.misses.get(node, ()),
                            isolated=node in self.isolated,
                        )
                    )
            if steps:
                if commit:
                    self.commit(self.step, self.step + steps - 1)
                self.step += steps

    def _heartbeat(self, worker: str, overrides: dict[str, Any]) -> WorkerHeartbeat:
        defaults: dict[str, Any] = {
            "worker": worker,
            "incarnation": self.incarnations[worker],
            "generation": self.generation,
            "step": self.step,
            "committed": self.step,
            "phase": "compute",
            "in_phase": 0.02,
            "compute_seconds": 0.05,
            "slots": 2,
            "rss": 500 << 20,
            "loss": 0.5,
            "rate": 100.0,
            "step_seconds": 0.1,
            "current": True,
        }
        return WorkerHeartbeat(**(defaults | overrides))

    def commit(self, first: int, last: int, loss: float | None = 0.5) -> None:
        self.publish(
            StepsCommitted(
                run="r1",
                first=first,
                last=last,
                generation=self.generation,
                ranges=split(4, self.workers),
                slots=4,
                loss=loss,
            )
        )

    def change(self, *workers: str, **more: Any) -> None:
        """Publish a membership change to these workers."""
        self.generation += 1
        self.workers = list(workers)
        for worker in workers:
            self.incarnations.setdefault(worker, 1)
        members = [member(w, self.incarnations[w]) for w in workers]
        self.publish(world(self.generation, *members, **more))

    def restart_monitor(self) -> None:
        """Simulate a restart of the monitor."""
        self.restart(fresh())

    def alert_log(self, least: str = "info") -> list[tuple[str, str, str]]:
        """Return (alert, subject, state) for each published alert with at least the given
        severity.
        """
        order = ("info", "warning", "critical")
        return [
            (a.alert, a.subject, a.state)
            for a in self.events(Alert)
            if order.index(a.severity) >= order.index(least)
        ]

    def alert(self, name: str) -> Alert:
        return next(
            a for a in reversed(self.events(Alert)) if a.alert == name and a.state == "raised"
        )


def fresh() -> View:
    return View(Status("j"))
