"""Time-slices the runs that a benchmark compares, so that only one of them runs at a time.

The speed of a virtual machine can drift by 20% within a minute, so consecutive runs cannot resolve
a 5% difference. Timer-driven work, such as heartbeats and snapshots, becomes due during each pause
and counts against the run.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import signal
import struct
import time
from collections.abc import Callable, Mapping, Sequence

from harness.processes import send_signal
from harness.sandbox import Sandbox
from harness.waiting import WaitFailed
from workloads.warmup import WARMUP_FILE

TURN = 1.0
"""Length of a time slice in seconds."""
SHORT_TURN = 0.5
"""The same for jobs with a `ClockedContender`. reknit does not take such a pause for a failure."""


@dataclasses.dataclass
class Contender:
    """One of the time-sliced benchmark runs, with all of its processes."""

    sandbox: Sandbox
    ended: Callable[[], bool]
    # Wall-clock start and end of each pause.
    stops: list[tuple[float, float]] = dataclasses.field(default_factory=list)
    _stopped: list[int] = dataclasses.field(default_factory=list)
    _since = 0.0

    def own_time(self, wall: float) -> float:
        """Convert a wall-clock time to a clock that does not advance while this run is paused."""
        return wall - sum(min(end, wall) - start for start, end in self.stops if start < wall)

    def stop(self) -> None:
        """Pause the run's processes, oldest first, so that no parent observes a stopped child."""
        if not self._stopped:
            self._stopped = self.sandbox.alive()
            send_signal(signal.SIGSTOP, *self._stopped)
            self._since = time.time()

    def before_resume(self) -> None:
        """Act at the end of a pause, while the processes are still stopped.

        Subclasses may override this.
        """

    def resume(self) -> None:
        """Resume the run's processes, youngest first."""
        if self._stopped:
            self.stops.append((self._since, time.time()))
            self.before_resume()
            send_signal(signal.SIGCONT, *self._stopped)
            self._stopped = []


def create_clock(sandbox: Sandbox) -> None:
    """Create the file of a `ClockedContender`, before its ranks start."""
    (sandbox.directory / "paused").write_bytes(struct.pack("d", 0.0))


class ClockedContender(Contender):
    """A contender whose ranks can read from the file `paused` how long they have been paused."""

    def before_resume(self) -> None:
        with (self.sandbox.directory / "paused").open("r+b") as file:
            file.write(struct.pack("d", sum(end - start for start, end in self.stops)))

    def speed(self, step_ends: Sequence[float], since: float, until: float) -> float:
        """Return the steps per second between two wall-clock times, excluding the pauses."""
        ends = [end for end in step_ends if since <= end <= until]
        return (len(ends) - 1) / (self.own_time(ends[-1]) - self.own_time(ends[0]))


def take_turns(
    runs: Sequence[Contender],
    within: float,
    turn: float = TURN,
    between_turns: Callable[[], None] = lambda: None,
) -> None:
    """Alternate between the runs until all have finished.

    `between_turns` takes no time from any run.

    Raises:
        WaitFailed: If the runs have not finished after `within` seconds.
    """
    deadline = time.monotonic() + within
    try:
        for run in itertools.takewhile(
            lambda _: not all(contender.ended() for contender in runs), itertools.cycle(runs)
        ):
            if time.monotonic() > deadline:
                raise WaitFailed(f"the runs did not finish within {within:.0f} s")
            if run.ended():
                continue
            for other in runs:
                if other is not run:
                    other.stop()
            between_turns()
            run.resume()
            time.sleep(turn)
    finally:
        for run in runs:
            run.resume()


def speeds_by_round(
    step_ends: Mapping[Sandbox, Callable[[], Sequence[float]]],
    warmup: float,
    rounds: int,
    seconds: float,
) -> list[list[float]]:
    """Time-slice jobs at full speed, and return the steps per second of each job in each round.

    Args:
        step_ends: For each job, a function that returns the wall-clock ends of its steps.
        warmup: The seconds for which each job runs before the first round.
        rounds: The number of rounds.
        seconds: The seconds for which each job runs in a round.
    """
    for sandbox in step_ends:
        (sandbox.directory / WARMUP_FILE).unlink()
    start = time.time()
    edges = [start + len(step_ends) * (warmup + index * seconds) for index in range(rounds + 1)]
    runs = [ClockedContender(sandbox, lambda: time.time() > edges[-1]) for sandbox in step_ends]
    take_turns(runs, math.inf, SHORT_TURN)
    return [
        [run.speed(step_ends[run.sandbox](), *span) for span in itertools.pairwise(edges)]
        for run in runs
    ]
