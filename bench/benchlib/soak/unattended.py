"""The cluster and the scenario of `--unattended`, in which no node is ever replaced."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from typing import Any

from benchlib.job import NAME, SCRIPTS
from benchlib.soak import checks, object_store, schedule
from benchlib.soak.rendezvous import RendezvousCluster
from benchlib.soak.scenario import Scenario
from benchlib.soak.schedule import Fault
from reknit.checkpoint.policy import DEFAULT_INTERVAL
from workloads.soak_records import NODES

SCRIPT = SCRIPTS / "soak_unattended.py"
_PACE = 0.5  # Seconds per step. The reference does not sleep, and takes minutes instead of hours.
_FULL_LENGTH = 7200.0


class UnattendedCluster(RendezvousCluster):
    """A job of a fixed size with one spare, and otherwise with default settings.

    Two ranks train, because the sum of two gradients does not depend on DDP's buckets, which differ
    in the first step of a process.
    """

    training_nodes = NODES - 1

    def __init__(self, *args: Any, seconds: float) -> None:
        super().__init__(*args)
        # A short trial saves as many checkpoints as a run of two hours does by default.
        self.checkpoint_seconds = DEFAULT_INTERVAL * min(1.0, seconds / _FULL_LENGTH)

    def _job_arguments(self) -> tuple[str, ...]:
        flags = [
            f"--job={NAME}",
            f"--nnodes={self.training_nodes}",
            f"--checkpoint-dir={object_store.URL}",
        ]
        if self.checkpoint_seconds < DEFAULT_INTERVAL:
            flags.append(f"--checkpoint-every-seconds={self.checkpoint_seconds}")
        return *flags, str(SCRIPT), str(self.directory), str(_PACE)

    async def supervise(self) -> None:
        """Restart only the object store, which is not part of the job."""
        while True:
            await asyncio.sleep(1.0)
            if self.store_machine.needs_restart:
                self._restart(self.store_machine)


class UnattendedScenario(Scenario):
    """Injects the bursts of `schedule.unattended_bursts` at even intervals."""

    _broken = _spare = ""  # The node whose device has failed, and the spare at that time.

    async def run(self, seconds: float) -> None:
        self.start_time = time.monotonic()
        bursts = schedule.unattended_bursts(self._seed)
        period = seconds / (len(bursts) + 1)
        self._observer.checkpoint_at = (
            time.time()
        )  # No checkpoint is due before the first interval.
        await self._wait_for_recovery()
        await self._measure_failure_free_rate(period)
        for number, burst in enumerate(bursts, start=1):
            next_start = time.monotonic() + period
            self._timeline.log(f"burst {number} of {len(bursts)}, at step {self._records.steps}")
            await self._inject_burst(tuple(map(self._aim, burst)))
            await self._wait_for_recovery()
            await asyncio.sleep(next_start - time.monotonic())
        self._set_length()
        await self._wait_until_done(self._pending_for_exit)

    def results(self, seconds: float) -> tuple[dict[str, Any], list[str]]:
        """Return the report's entries and the misses of a run that was to take `seconds`."""
        nodes = self._cluster.with_role("node")
        records, judgments = self._records, self._observer.judgments
        bad_node_problems = checks.bad_node_problems(judgments, self._broken)
        has_spare_finished = records.rank_pids and not records.pids[self._spare].isdisjoint(
            records.rank_pids.values()
        )
        codes = {node.name: node.process.poll() for node in nodes if node.process}
        longest = max(records.training_seconds.values(), default=0.0)

        misses = [f"{name} exited with code {code}" for name, code in codes.items() if code != 0]
        misses += bad_node_problems
        if not has_spare_finished:
            misses.append("the spare has not taken over")
        if longest < seconds / 4:
            misses.append(f"no rank trained for more than {longest:.0f} s, which could hide a leak")
        return {
            "restarts": max(0, len(records.attempts) - 1),
            "broken_node": self._broken,
            "bad_nodes": sorted({each.node for each in judgments if each.is_bad}),
            "only_broken_node_left": not bad_node_problems,
            "spare_took_over": bool(has_spare_finished),
            "longest_rank_seconds": round(longest),
        }, misses

    def _aim(self, fault: Fault) -> Fault:
        """Direct a fault of a worker or a device at a node that trains."""
        if fault.target not in {"worker", "device"}:
            return fault
        nodes = self._cluster.with_role("node")
        (spare,) = self._cluster.spares()
        training = [node for node in nodes if node is not spare]
        node = training[fault.pick % len(training)]
        if fault.target == "device":
            self._broken, self._spare = node.name, spare.name
        return dataclasses.replace(fault, pick=nodes.index(node))

    def _pending_for_exit(self) -> list[str]:
        # The exit codes show the outcome, also if this process misses the broker's last events.
        nodes = self._cluster.with_role("node")
        return [f"the exit of {node.name}" for node in nodes if node.is_running]
