"""Injects bursts of faults into a job, checks each recovery, and then ends the run."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Callable, Sequence

from benchlib.soak import brokers, schedule
from benchlib.soak.cluster import Cluster
from benchlib.soak.commands import Timeline, holds_within
from benchlib.soak.faults import ACTIONS, NotDelivered, is_target_running
from benchlib.soak.schedule import Burst, Fault, Moment
from workloads.soak_records import STEPS_PER_EPOCH, write_length

STALL_SECONDS = 240.0
"""The time that the job has to recover after all faults are healed.

It is twice reknit's longest retry timeout.
"""
_CHECKPOINT_AGE = 60.0
"""A job has not recovered while a checkpoint is overdue by more than this many seconds."""
_BASELINE_SECONDS = 15.0
_PAUSE_SECONDS = 2.0
_MOMENT_TIMEOUTS: dict[Moment, float] = {"startup": 60.0, "end": 60.0}
_DEFAULT_MOMENT_TIMEOUT = 10.0


class Stalled(Exception):
    """Raised if the job does not recover although all faults have been healed."""


class RunFailed(Exception):
    """Raised if the run fails, or completes before its last step."""


class Scenario:
    """The course of one soak test.

    Attributes:
        delivered: The faults that were injected. A fault whose moment did not occur has the moment
            `step`.
        failure_free_rate: The steps per second in a period without faults, or 0 if it has not been
            measured.
        start_time: The monotonic time at which the scenario started.
    """

    def __init__(
        self, cluster: Cluster, timeline: Timeline, seed: int, kinds: Sequence[str]
    ) -> None:
        self._cluster, self._timeline, self._seed, self._kinds = cluster, timeline, seed, kinds
        self._observer, self._records = cluster.observer, cluster.observer.records
        self.delivered: list[Fault] = []
        self.failure_free_rate = 0.0
        self.start_time = 0.0

    async def run(self, seconds: float) -> None:
        """Inject faults from the start of a job until it completes after about `seconds`.

        Raises:
            Stalled: If the job does not recover from a burst, or does not end.
            RunFailed: If the run ends in any other way than by completing its last step.
        """
        self.start_time = time.monotonic()
        await self._inject_burst(schedule.edge_burst(self._seed, self._kinds, "startup"))
        await self._wait_for_recovery()
        await self._measure_failure_free_rate(_BASELINE_SECONDS)
        for number, burst in enumerate(schedule.bursts(self._seed, self._kinds), start=1):
            if time.monotonic() - self.start_time > seconds:
                break
            self._timeline.log(
                f"burst {number}, after {self._records.steps} steps and {len(self.delivered)} "
                "faults"
            )
            await self._inject_burst(burst)
            await self._wait_for_recovery()
            await asyncio.sleep(_PAUSE_SECONDS)
        self._set_length()
        await self._inject_burst(schedule.edge_burst(self._seed, self._kinds, "end"))
        await self._wait_until_done(self._pending_for_end)

    def _set_length(self) -> None:
        # The margin of at least one epoch ensures that all workers see the length before any of
        # them reaches it.
        self._observer.length = (self._records.steps // STEPS_PER_EPOCH + 2) * STEPS_PER_EPOCH
        write_length(self._cluster.directory, self._observer.length)
        self._timeline.log(f"the run ends after {self._observer.length} steps")

    async def _inject_burst(self, burst: Burst) -> None:
        async with asyncio.TaskGroup() as tasks:
            for fault in burst:
                tasks.create_task(self._inject(fault))

    async def _inject(self, fault: Fault) -> None:
        timeout = _MOMENT_TIMEOUTS.get(fault.moment, _DEFAULT_MOMENT_TIMEOUT)
        if not await self._observer.wait_for_moment(fault.moment, timeout):
            fault = dataclasses.replace(fault, moment="step")
        # An agent forks its first worker only after it has imported torch.
        if fault.moment == "startup":
            await holds_within(timeout, lambda: is_target_running(self._cluster, fault))
        await asyncio.sleep(fault.delay)
        self._timeline.log(
            f"injecting {fault.kind} at {fault.moment} for {fault.seconds:g} s", show=False
        )
        try:
            async with ACTIONS[fault.action](self._cluster, fault) as description:
                self.delivered.append(fault)
                self._timeline.log(
                    f"fault {len(self.delivered)}: {fault.kind} at {fault.moment}: {description}"
                )
                await asyncio.sleep(fault.seconds)
        except NotDelivered as error:
            self._timeline.log(f"skipped {fault.kind}: {error}")
        else:
            self._timeline.log(f"healed {fault.kind}: {description}", show=False)

    async def _measure_failure_free_rate(self, seconds: float) -> None:
        steps, start_time = self._records.steps, time.monotonic()
        await asyncio.sleep(seconds)
        self.failure_free_rate = (self._records.steps - steps) / (time.monotonic() - start_time)

    async def _wait_for_recovery(self) -> None:
        steps, healed_at = self._records.steps, time.time()
        await self._wait_until_done(lambda: self._pending_for_recovery(steps, healed_at))
        self._timeline.log(
            f"recovered {time.time() - healed_at:.1f} s after the last fault was healed"
        )

    def _pending_for_recovery(self, steps: int, healed_at: float) -> list[str]:
        nodes = [node.name for node in self._cluster.with_role("node")]
        pending = [
            f"a micro-batch on {node}"
            for node in nodes
            if self._records.computed_at[node] < healed_at
        ]
        if len(nodes) - len(pending) >= self._cluster.training_nodes:
            pending = []  # The remaining nodes are spares.
        # One more step could have been in flight when the faults were healed.
        if self._records.steps < steps + 2:
            pending.append(f"step {steps + 1}")
        due_at = self._observer.checkpoint_at + self._cluster.checkpoint_seconds
        if due_at < healed_at - _CHECKPOINT_AGE:
            pending.append("a checkpoint")
        return pending + self._pending_for_infrastructure()

    def _pending_for_infrastructure(self) -> list[str]:
        down = [
            machine
            for machine in self._cluster.machines
            if machine.role != "node" and not machine.is_running
        ]
        unhealthy = [
            broker for broker in self._cluster.with_role("broker") if not brokers.is_healthy(broker)
        ]
        pending = [f"the restart of {machine.name}" for machine in down]
        return pending + [f"the health check of {broker.name}" for broker in unhealthy]

    def _pending_for_end(self) -> list[str]:
        pending = [
            f"the exit of {node.name}"
            for node in self._cluster.with_role("node")
            if node.is_running
        ]
        # The ledger check needs the brokers, and the checkpoint service needs the object store in
        # order to exit.
        pending += self._pending_for_infrastructure()
        return pending if self._observer.finished else ["the completion of the run", *pending]

    async def _wait_until_done(self, find_pending: Callable[[], list[str]]) -> None:
        deadline = time.monotonic() + STALL_SECONDS
        while True:
            finished = self._observer.finished
            if finished and (finished.outcome != "completed" or not self._observer.length):
                raise RunFailed(
                    f"the run {finished.outcome} after {self._records.steps} steps: "
                    f"{finished.reason}"
                )
            if not (pending := find_pending()):
                return
            if time.monotonic() > deadline:
                raise Stalled(
                    f"the job stalled for {STALL_SECONDS:g} s, waiting for {', '.join(pending)}"
                )
            await asyncio.sleep(0.25)
