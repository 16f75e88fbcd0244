"""The predefined fault scenarios of `exact.py`, with checks that their faults occurred."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass

from benchlib.fault_driver import WITHIN, DidNotHappen, FaultDriver
from benchlib.job import NAME
from harness import waiting
from reknit.events import (
    CheckpointCommitted,
    CheckpointRestored,
    JobScaled,
    Member,
    RingRecovered,
    StepsCommitted,
    WorkerCaughtUp,
    WorkerExited,
    WorkerRegistered,
    WorldChanged,
)

EPOCHS = 12
STEPS = 21
"""Steps per epoch in workloads/exact_net.py."""
PACE = 0.02
"""Extra seconds per micro-batch, which keep the run from finishing before its faults are
injected.
"""

TRIES = 3

Plot = Callable[[FaultDriver], None]
Proof = Callable[[FaultDriver], None]


@dataclass(frozen=True)
class History:
    """A fault scenario for one training run.

    Attributes:
        workers: The initial number of workers; 0 runs the script without a launcher.
        plot: Injects the faults during the run; None for a failure-free run.
        proof: Checks in the event log, after the run, that the faults occurred as intended.
        die: `WORKER:STEP`, to make a worker kill itself in the middle of a step.
        flags: Additional flags for `reknit run`.
        args: Additional arguments for the script.
        pace: Extra seconds per micro-batch until all faults have been injected.
        tries: Maximum number of attempts to make the faults occur at the intended moment.
    """

    name: str
    workers: int
    plot: Plot | None = None
    proof: Proof | None = None
    die: str = ""
    flags: tuple[str, ...] = ()
    args: tuple[str, ...] = ()
    pace: float = PACE
    tries: int = TRIES


# Fault injection


def _kill_twice(driver: FaultDriver) -> None:
    """Kill a worker, and kill a second worker as soon as the first has been evicted."""
    world = driver.trains(5)
    first, second = world.members[1], world.members[3]
    done = driver.at_event(
        WorldChanged, lambda w: first.worker in w.removed, lambda: driver.kill(second)
    )
    driver.kill(first)
    waiting.until(done.is_set, "the second kill", WITHIN)
    waiting.until(lambda: _removed(driver, second), "the second membership change", WITHIN)
    driver.trains(5)


def _killed_twice(driver: FaultDriver) -> None:
    deaths = [w for w in driver.log.of(WorldChanged) if w.removed and w.status == "running"]
    if len(deaths) < 2:
        raise DidNotHappen("both deaths were handled by a single membership change")
    first, second = deaths[0], deaths[1]
    recovered = driver.log.places(RingRecovered, lambda e: e.generation == first.generation)
    seen = driver.log.places(WorldChanged, lambda e: e.generation == second.generation)
    if recovered and recovered[0] < seen[0]:
        raise DidNotHappen("the first rebuild was complete before the second death was known")
    driver.happened.append(
        f"{', '.join(first.removed)} died (generation {first.generation}); "
        f"{', '.join(second.removed)} died before that generation had completed a step "
        f"(generation {second.generation})"
    )


def _join_and_kill(driver: FaultDriver) -> None:
    """Kill an existing worker as soon as a joining worker has registered."""
    victim = driver.trains(3).members[0]
    done = driver.at_event(WorkerRegistered, lambda _e: True, lambda: driver.kill(victim))
    driver.bus.publish(NAME, JobScaled(workers=4))
    waiting.until(done.is_set, "the kill", WITHIN)
    waiting.until(lambda: _removed(driver, victim), "the eviction of the killed worker", WITHIN)
    driver.trains(4)


def _joined_and_killed(driver: FaultDriver) -> None:
    death = next(
        (w for w in driver.log.of(WorldChanged) if w.removed and w.status == "running"), None
    )
    if death is None:
        raise DidNotHappen("no worker died")
    died = driver.log.places(WorldChanged, lambda e: e.generation == death.generation)[0]
    before = [e.worker for e in driver.log.of(WorkerRegistered)][:3]
    joining = [e.worker for e in driver.log.of(WorkerRegistered) if e.worker not in before]
    joiner = joining[0]
    registered = driver.log.places(WorkerRegistered, lambda e: e.worker == joiner)[0]
    caught_up = driver.log.places(WorkerCaughtUp, lambda e: e.worker == joiner)
    if not registered < died or not caught_up or caught_up[0] < died:
        raise DidNotHappen(f"{joiner} was not syncing when the death was detected")
    driver.happened.append(f"{', '.join(death.removed)} died while {joiner} was receiving state")


def _scale_up_and_down(driver: FaultDriver) -> None:
    driver.trains(1)
    for workers in (3, 2, 4):
        driver.scale(workers)


def _scaled_up_and_down(driver: FaultDriver) -> None:
    sizes = [len(w.members) for w in driver.log.of(WorldChanged) if w.status == "running"]
    wanted = iter(sizes)
    if not all(size in wanted for size in (1, 3, 2, 4)):
        raise DidNotHappen(f"the worker counts were {sizes}")
    driver.happened.append(f"worker counts: {sizes}")


def _kill_three(driver: FaultDriver) -> None:
    """Kill three workers one after another, each as soon as all workers are training again."""
    for turn in range(3):
        world = driver.trains(3)
        victim = world.members[turn]
        driver.kill(victim)
        waiting.until(
            lambda v=victim: _removed(driver, v), "the eviction of the killed worker", WITHIN
        )  # type: ignore[misc]
    driver.trains(3)


def _kill_all(driver: FaultDriver) -> None:
    """Kill all workers at once after a checkpoint, so that no running process holds the state."""
    world = driver.trains(3)
    waiting.until(lambda: driver.log.of(CheckpointCommitted), "a checkpoint", WITHIN)
    steps = driver.log.of(StepsCommitted)[-1].last
    waiting.until(lambda: driver.log.of(StepsCommitted)[-1].last > steps + 5, "more steps", WITHIN)
    for member in world.members:
        driver.kill(member)
    waiting.until(lambda: driver.log.of(CheckpointRestored)[-1:], "the restored state", WITHIN)
    driver.trains(3)


def _restored(driver: FaultDriver) -> None:
    found = [e for e in driver.log.of(CheckpointRestored) if e.step]
    if not found:
        raise DidNotHappen("no state was restored")
    where = "the checkpoint" if found[0].checkpoint else "the in-memory snapshot"
    driver.happened.append(f"all killed; restored {where} of {found[0].step} steps")


def _freeze(driver: FaultDriver) -> None:
    """Stop a worker with SIGSTOP until it is evicted, and then resume it."""
    world = driver.trains(3)
    frozen = world.members[1]
    os.kill(frozen.pid, signal.SIGSTOP)
    try:
        waiting.until(lambda: _removed(driver, frozen), "the eviction of the frozen worker", WITHIN)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(frozen.pid, signal.SIGCONT)
    driver.trains(3)


def _frozen(driver: FaultDriver) -> None:
    world = next(w for w in driver.log.of(WorldChanged) if w.removed)
    again = next(
        (w for w in driver.log.of(WorldChanged) if set(w.added) & set(world.removed)), None
    )
    if again is None:
        raise DidNotHappen("the frozen worker never rejoined")
    driver.happened.append(f"{world.removed[0]} was frozen and evicted, and has rejoined")


def _kill_broker(driver: FaultDriver) -> None:
    """Kill a worker with the broker, and then a second worker with the membership service."""
    world = driver.trains(3)
    driver.kill(world.members[2])
    driver.kill_part("broker")
    waiting.until(
        lambda: _removed(driver, world.members[2]), "the eviction of the killed worker", WITHIN
    )
    driver.trains(3)
    driver.kill_part("membership")
    driver.kill(driver.world.members[0])
    waiting.until(
        lambda: len([w for w in driver.log.of(WorldChanged) if w.removed]) >= 2,
        "one more death",
        WITHIN,
    )
    driver.trains(3)


def _deaths(count: int) -> Proof:
    def proof(driver: FaultDriver) -> None:
        worlds = [w for w in driver.log.of(WorldChanged) if w.removed and w.status == "running"]
        again = sum(e.computed_again for e in driver.log.of(RingRecovered))
        killed = [e for e in driver.log.of(WorkerExited) if e.signal == "SIGKILL"]
        if len(worlds) < count or len(killed) < count:
            raise DidNotHappen(f"{len(killed)} of {count} deaths, {len(worlds)} membership changes")
        if not again:
            raise DidNotHappen(
                "no worker died in the middle of a step: no micro-batch was recomputed"
            )
        driver.happened.append(
            f"{len(killed)} killed, {again} in-flight micro-batches recomputed by other workers"
        )

    return proof


def _removed(driver: FaultDriver, member: Member) -> bool:
    return any(member.worker in w.removed for w in driver.log.of(WorldChanged))


HISTORIES = (
    History("alone, no launcher", 0),
    History("1 worker", 1),
    History("2 workers", 2),
    History("3 workers", 3),
    History("5 workers", 5),
    History(
        "3 workers, one killed in mid-step", 3, proof=_deaths(1), die=f"n0-1:{EPOCHS * STEPS // 2}"
    ),
    History("3 workers, killed one after the other", 3, _kill_three, _deaths(3)),
    History("1 to 3 to 2 to 4 workers", 1, _scale_up_and_down, _scaled_up_and_down),
    History("5 workers, a kill during a rebuild", 5, _kill_twice, _killed_twice),
    History("3 workers, a join during a kill", 3, _join_and_kill, _joined_and_killed),
    History("3 workers, one frozen and back again", 3, _freeze, _frozen),
    History("3 workers, broker and membership killed with workers", 3, _kill_broker, _deaths(2)),
    History(
        "3 workers, all killed", 3, _kill_all, _restored, flags=("--checkpoint-every-steps", "20")
    ),
)
QUICK = (0, 1, 3, 5)
NOISE = (0, 1, 2, 3, 6, 12)
"""Indexes of the scenarios that run with an adaptive batch size: several worker counts, kills and a
restore.
"""
