"""Generates the faults of a scenario, with their targets, order and overlap, from a seed.

The same seed always gives the same faults. Their timing within a step depends on the machine, so
reproducing a failure may take several runs.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from benchlib.fault_driver import WITHIN, DidNotHappen, FaultDriver
from benchlib.histories import History
from benchlib.job import NAME
from harness import waiting
from reknit.events import (
    CheckpointCommitted,
    CheckpointRestored,
    DrainRequested,
    Member,
    StepsCommitted,
)

MAX_WORKERS = 5
"""Maximum number of workers in a random scenario."""
PACE = 0.05
SERVICES = ("membership", "shards", "checkpoint", "monitor")
What = Literal["kill", "freeze", "join", "drain", "scale", "broker", "service", "restore"]
WEIGHTS: dict[What, int] = {
    "kill": 5,
    "freeze": 1,
    "join": 3,
    "drain": 2,
    "scale": 2,
    "broker": 1,
    "service": 2,
    "restore": 1,
}


@dataclass(frozen=True)
class Act:
    """One fault or membership operation in a random scenario.

    Attributes:
        steps: The number of steps to wait for before the action.
        pick: A number from 0 to 1 that selects the target worker or service.
        workers: The expected number of workers after the action.
        hurry: Whether the next action starts without waiting for the recovery.
    """

    what: What
    steps: int
    pick: float
    workers: int
    hurry: bool = False

    def __str__(self) -> str:
        return f"{self.what} (then {self.workers} workers{', no wait' if self.hurry else ''})"


@dataclass(frozen=True)
class Plan:
    """A random fault scenario: the initial number of workers and a sequence of actions."""

    workers: int
    acts: tuple[Act, ...]

    def __str__(self) -> str:
        return f"{self.workers} workers; {', '.join(map(str, self.acts))}"


def draw(seed: int) -> Plan:
    """Generate the fault scenario for a seed."""
    rng = random.Random(seed)
    workers = size = rng.randint(1, 4)
    acts: list[Act] = []
    for _ in range(rng.randint(2, 5)):
        possible = [what for what in WEIGHTS if _possible(what, size)]
        what = rng.choices(possible, [WEIGHTS[kind] for kind in possible])[0]
        size = _size_after(what, size, rng)
        hurry = what in {"kill", "join", "drain", "scale", "service"} and rng.random() < 0.3
        acts.append(Act(what, rng.randint(0, 12), rng.random(), size, hurry))
    return Plan(workers, tuple(acts))


def _possible(what: What, size: int) -> bool:
    if what in {"kill", "freeze", "drain"}:
        return size > 1  # At least one worker with the state must remain.
    return size < MAX_WORKERS if what == "join" else True


def _size_after(what: What, size: int, rng: random.Random) -> int:
    if what == "scale":
        return rng.choice([n for n in range(1, MAX_WORKERS) if n != size])
    return size + {"join": 1, "drain": -1}.get(what, 0)


def history(seed: int) -> History:
    """Return the runnable fault scenario for a seed.

    It is not retried, so any problem counts as a failure.
    """
    plan = draw(seed)
    return History(
        f"seed {seed}: {plan}",
        plan.workers,
        plot=lambda driver: perform(plan, driver),
        flags=("--checkpoint-every-steps", "20", "--max-restarts", "1000000"),
        pace=PACE,
        tries=1,
    )


def perform(plan: Plan, driver: FaultDriver) -> None:
    """Perform the actions of a scenario on a running job, and verify the effect of each.

    Raises:
        WaitFailed: If the job does not reach the expected state.
    """
    driver.trains(plan.workers)
    proofs: list[Callable[[], object]] = []
    for act in plan.acts:
        _steps(driver, act.steps)
        proofs.append(_ACTS[act.what](driver, act))
        driver.happened.append(act.what)
        if act.hurry and act is not plan.acts[-1]:
            continue
        for proof in proofs:
            proof()
        proofs.clear()
        driver.trains(act.workers)


def _steps(driver: FaultDriver, count: int) -> None:
    """Wait until `count` more steps have been committed."""
    last = driver.log.of(StepsCommitted)[-1].last
    waiting.until(
        lambda: driver.log.of(StepsCommitted)[-1].last >= last + count, f"{count} steps", WITHIN
    )


def _picked(driver: FaultDriver, act: Act) -> Member:
    """Return the running member that an action targets."""
    running = waiting.until(
        lambda: [m for m in driver.world.members if _is_running(m)] or None,
        "a running member",
        WITHIN,
    )
    return running[min(int(act.pick * len(running)), len(running) - 1)]


def _is_running(member: Member) -> bool:
    try:
        os.kill(member.pid, 0)
    except ProcessLookupError:
        return False
    return True


def _gone(driver: FaultDriver, member: Member) -> Callable[[], object]:
    """Return a function that waits until a member has been removed from the membership."""

    def removed() -> bool:
        return all(
            (m.worker, m.incarnation) != (member.worker, member.incarnation)
            for m in driver.world.members
        )

    return lambda: waiting.until(removed, f"the removal of {member.worker}", WITHIN)


def _kill(driver: FaultDriver, act: Act) -> Callable[[], object]:
    member = _picked(driver, act)
    driver.kill(member)
    return _gone(driver, member)


def _freeze(driver: FaultDriver, act: Act) -> Callable[[], object]:
    member = _picked(driver, act)
    os.kill(member.pid, signal.SIGSTOP)
    try:
        _gone(driver, member)()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(member.pid, signal.SIGCONT)
    return _nothing


def _scale(driver: FaultDriver, act: Act) -> Callable[[], object]:
    driver.request_workers(act.workers)
    return _nothing


def _drain(driver: FaultDriver, act: Act) -> Callable[[], object]:
    member = _picked(driver, act)
    driver.bus.publish(NAME, DrainRequested(target=member.worker, reason="benchmark"))
    return _gone(driver, member)


def _broker(driver: FaultDriver, _act: Act) -> Callable[[], object]:
    return _killed_part(driver, "broker")


def _service(driver: FaultDriver, act: Act) -> Callable[[], object]:
    return _killed_part(driver, SERVICES[int(act.pick * len(SERVICES))])


def _killed_part(driver: FaultDriver, name: str) -> Callable[[], object]:
    pid = driver.kill_part(name)

    def restarted() -> bool:
        return any(
            mark.what == name and mark.pid != pid and mark.alive for mark in driver.job.processes()
        )

    return lambda: waiting.until(restarted, f"the restart of {name}", WITHIN)


def _restore(driver: FaultDriver, act: Act) -> Callable[[], object]:
    """Wait for a checkpoint, kill all workers at once, and verify that the state is restored."""
    waiting.until(lambda: driver.log.of(CheckpointCommitted), "a checkpoint", WITHIN)
    known = len(driver.log.of(CheckpointRestored))
    for member in driver.trains(act.workers).members:
        driver.kill(member)
    restored = waiting.until(
        lambda: driver.log.of(CheckpointRestored)[known:], "the restored state", WITHIN
    )
    if not restored[0].step:
        raise DidNotHappen("the run restarted from step 0, although a checkpoint existed")
    return _nothing


def _nothing() -> None:
    """Check nothing, because the action itself or the worker count verifies the action."""


_ACTS: dict[What, Callable[[FaultDriver, Act], Callable[[], object]]] = {
    "kill": _kill,
    "freeze": _freeze,
    "join": _scale,
    "drain": _drain,
    "scale": _scale,
    "broker": _broker,
    "service": _service,
    "restore": _restore,
}
