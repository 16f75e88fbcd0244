"""Injects one fault into a running system, and measures the recovery from the workers' step logs.

`inject_fault` waits for a random delay, injects the fault, waits until the survivors have
recovered, and restores the full number of workers. Each benchmarked system implements the `System`
protocol.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections import Counter
from dataclasses import dataclass
from typing import Protocol

from benchlib import machine
from benchlib.step_metrics import (
    excess_gap,
    latest_steps,
    step_seconds,
    steps_lost,
    whole,
    whole_at,
)
from harness import waiting
from harness.sandbox import Sandbox
from harness.step_log import StepLog
from harness.waiting import WaitFailed

MOMENT = (0.5, 1.5)
"""Range of the random delay, in seconds, between all workers training and the fault."""
BEFORE = 2.0
"""Seconds before the fault over which the normal step time is measured."""
AFTER = 0.5
"""Seconds after the recovery that still count toward the fault's training gap."""
WHOLE_WITHIN = 120.0
"""Timeout in seconds for all workers to be training, at startup and after a fault."""


@dataclass(frozen=True)
class FaultResult:
    """The measurements of one injected fault. All times are in seconds.

    Attributes:
        victim: The affected process, node or host.
        after: The delay between all workers training and the fault.
        step: The latest step completed before the fault.
        recover_s: Time from the fault until the last survivor committed a step; None on timeout.
        gap_s: The longest pause between steps of any survivor around the fault, minus a normal
            step.
        calm_gap_s: The same measure in an equally long window before the fault, which shows the
            noise.
        step_s: The median step time before the fault.
        steps_lost: Completed steps that had to be repeated.
        pids_kept: Whether the survivors are still the same processes.
        whole_again_s: Time from the fault until all workers, including the replacement, were
            training.
        earlier: Earlier faults of the same victim in this run, which increase its restart backoff.
        join_gap_s: The longest pause of any survivor while the replacement joined, minus a normal
            step.
        load_1m: The machine's load average just before the fault.
        others: The fraction of CPU time that other processes used during the recovery.
        at: The wall-clock time of the fault.
        stages: Time from the fault to its detection, the membership change and the rebuilt ring.
    """

    victim: str
    after: float
    step: int
    recover_s: float | None
    gap_s: float | None
    calm_gap_s: float | None
    step_s: float | None
    steps_lost: int | None
    pids_kept: bool
    whole_again_s: float | None
    join_gap_s: float | None
    load_1m: float
    others: float
    at: float
    earlier: int = 0
    stages: dict[str, float] | None = None


class System(Protocol):
    """The interface of a training system whose fault recovery is benchmarked."""

    within: float
    """Timeout in seconds for a recovery."""
    faults_per_run: int
    """Number of faults after which a new run is started; 0 for no limit."""
    reader: StepLog
    """Reads the workers' step logs."""

    def start(self) -> None:
        """Start all workers."""

    def settle(self) -> None:
        """Wait until the system has reached its steady state, with all workers training."""

    def victims(self) -> dict[str, set[int]]:
        """Return the possible targets of the next fault, each with its workers' PIDs."""

    def inject(self, victim: str) -> float:
        """Inject the fault, and return the wall-clock time just before that."""

    def recovered_at(self, before: set[int], survivors: set[int], at: float) -> float | None:
        """Return the wall-clock time at which training recovered, if it has."""

    def restore(self, victim: str) -> None:
        """Replace the lost worker or node, if the system does not do that itself."""

    def stages(self, faults: list[FaultResult]) -> list[FaultResult]:
        """Add the system's own timing of the recovery stages to each fault's measurements."""

    def stop(self) -> None:
        """Stop all processes of the system."""


def inject_fault(
    system: System,
    sandbox: Sandbox,
    workers: int,
    rng: random.Random,
    hit: Counter[str],
    *,
    moment: tuple[float, float] = MOMENT,
) -> FaultResult:
    """Inject one fault at a random time, and return the measurements of the recovery.

    Args:
        system: The system under test, with all workers training.
        sandbox: Tracks the system's processes.
        workers: The full number of workers.
        rng: Chooses the time and the victim.
        hit: The fault count of each victim. The least affected victim is chosen, to avoid restart
            backoff.
        moment: The range of the random delay before the fault, in seconds.
    """
    after = rng.uniform(*moment)
    time.sleep(after)
    victims = system.victims()
    least = min(hit[name] for name in victims)
    victim = rng.choice(sorted(name for name in victims if hit[name] == least))
    hit[victim] += 1
    before = {pid for pid in latest_steps(system.reader.read()) if pid in set(sandbox.alive())}
    survivors = before - victims[victim]
    step = max(record.step for record in system.reader.read())
    load, busy = machine.load(), machine.Busy.now(sandbox)
    at = system.inject(victim)
    recovered = again = until = None
    with contextlib.suppress(WaitFailed):
        recovered = waiting.until(
            lambda: system.recovered_at(before, survivors, at),
            "recovery",
            system.within,
            every=0.05,
        )
        time.sleep(max(0.0, recovered + AFTER - time.time()))
    done = system.reader.read()
    if recovered is not None:
        system.restore(victim)
        again, until = until_whole(system, sandbox, workers, at), time.time()
        done = system.reader.read()
    others = machine.Busy.now(sandbox).others_since(busy)
    normal = step_seconds(done, survivors, at - BEFORE, at)

    def gap(since: float, until: float | None) -> float | None:
        return (
            None
            if normal is None or until is None
            else rounded(excess_gap(done, survivors, since, until, normal))
        )

    window = recovered + AFTER - at if recovered else 0.0
    fault = FaultResult(
        victim=victim,
        after=round(after, 3),
        step=step,
        recover_s=rounded(recovered - at) if recovered else None,
        gap_s=gap(at, at + window if recovered else None),
        calm_gap_s=gap(at - min(window, after), at if recovered else None),
        step_s=rounded(normal) if normal else None,
        steps_lost=steps_lost(done, survivors, at, until) if until else None,
        pids_kept=until is not None and survivors <= set(sandbox.alive()),
        whole_again_s=rounded(again - at) if again else None,
        join_gap_s=gap(recovered, until) if recovered else None,
        load_1m=load,
        others=round(others, 2),
        at=at,
        earlier=hit[victim] - 1,
    )
    system.reader.forget(time.time() - 60.0)
    return fault


def until_whole(system: System, sandbox: Sandbox, workers: int, since: float) -> float:
    """Wait until all workers train in one generation, and return when that started.

    Raises:
        WaitFailed: If that does not happen before the timeout.
    """

    def check() -> float | None:
        done = system.reader.read()
        now = time.time()
        fresh = {record.pid for record in done if record.time > since}
        alive = set(sandbox.alive()) if len(fresh) >= workers else set()
        return (
            whole_at(done, alive, since)
            if whole(done, alive, workers, max(since, now - 2.0))
            else None
        )

    return waiting.until(check, f"{workers} training workers", WHOLE_WITHIN, every=0.2)


def rounded(seconds: float) -> float:
    """Round seconds to 0.1 ms, the resolution of the step logs."""
    return round(seconds, 4)
