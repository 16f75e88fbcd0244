"""Measures the throughput of `workloads/state_workloads.py` with and without `State`.

The three contenders are reknit, torchrun, and a second torchrun that shows the noise. Each starts
once. After the warmup, they take turns on the machine (time_slicing.py). A pause lasts about one
second, so reknit does not take it for a failure. `State` schedules its work by the clock, so the
ranks get a clock that stands still during the pauses. Otherwise they would take three times as many
snapshots per step as in a real job.
"""

from __future__ import annotations

import contextlib
import itertools
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from benchlib.job import workspace
from benchlib.single_node import TIMEOUT, SingleNodeJob
from benchlib.time_slicing import SHORT_TURN, ClockedContender, take_turns
from harness.job import reknit_run, torchrun
from harness.sandbox import Sandbox
from harness.step_log import JsonLines

SCRIPT = str(Path(__file__).resolve().parents[1] / "workloads" / "state_workloads.py")
ENDLESS = 10**9
THROUGHPUT_RANKS = 2
ROUNDS, ROUND_SECONDS = 3, 5.0
WARMUP = "until the standbys are ready and two snapshots have allocated their memory"
# By default, glibc adapts these thresholds to the first allocations of each process. The speeds of
# two identical jobs can then differ by much more than the cost of `State`.
ALLOCATOR = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(4 << 30)}

Record = dict[str, Any]


class Run(SingleNodeJob):
    """One launch of the script."""

    def __init__(
        self,
        sandbox: Sandbox,
        launcher: Callable[..., list[str]],
        ranks: int,
        *args: object,
        flags: Sequence[str] = (),
    ) -> None:
        super().__init__(sandbox, [*launcher(ranks, *flags), SCRIPT, *map(str, args)], ALLOCATOR)
        self.ranks = ranks
        self._logs = [JsonLines(self.directory, f"steps-{rank}.jsonl") for rank in range(ranks)]
        self._steps: list[list[Record]] = [[] for _ in range(ranks)]

    def steps(self, rank: int) -> list[Record]:
        """Return the steps that a rank has logged.

        Only new lines are parsed, so polling takes little CPU time.
        """
        self._steps[rank] += self._logs[rank].read_new()
        return self._steps[rank]

    def snapshots(self) -> list[int]:
        """Return the index of each step that directly follows a snapshot."""
        pairs = enumerate(itertools.pairwise(self.steps(0)), 1)
        return [
            index for index, (before, after) in pairs if after["snapshots"] != before["snapshots"]
        ]

    def warm_up(self) -> int:
        """Wait for the snapshot that ends the `WARMUP`, and return the next step's index."""
        self.wait_for_standbys()
        count = max(1, len(self.snapshots()))
        self.wait_for(lambda: len(self.snapshots()) > count, "a snapshot", TIMEOUT)
        return self.snapshots()[-1]


def blocked_share(
    run: Run, first: int, last: int, clock: Callable[[float], float] = float
) -> float:
    """Return the share of the time that is spent between steps, from step `first` to `last`.

    The time counts from the moment at which the slowest rank ends a step until the slowest rank
    starts the next one.
    """
    run.wait_for(
        lambda: all(len(run.steps(rank)) > last for rank in range(run.ranks)), f"step {last}"
    )
    steps = list(
        zip(*(run.steps(rank)[first : last + 1] for rank in range(run.ranks)), strict=True)
    )
    gaps = [
        [clock(max(record["between"][side] for record in step)) for side in (0, 1)]
        for step in steps[1:]
    ]
    seconds = clock(steps[-1][0]["time"]) - clock(steps[0][0]["time"])
    return round(sum(end - start for start, end in gaps) / seconds, 4)


def round_boundaries(snapshots: Sequence[tuple[int, float]]) -> list[int]:
    """Group snapshots, given as step and time, into rounds of at least `ROUND_SECONDS`."""
    boundaries = [snapshots[0]]
    for step, at in snapshots:
        if at - boundaries[-1][1] >= ROUND_SECONDS:
            boundaries.append((step, at))
    return [step for step, _ in boundaries[: ROUNDS + 1]]


class Comparison:
    """A script with `State` under reknit, and the plain script twice under torchrun."""

    def __init__(self, stack: contextlib.ExitStack, script: str) -> None:
        def start(launcher: Callable[..., list[str]], mode: str) -> Run:
            sandbox = stack.enter_context(workspace())
            return Run(sandbox, launcher, THROUGHPUT_RANKS, script, mode, ENDLESS)

        peers = {name: start(torchrun, "peer") for name in ("torchrun", "noise")}
        # They wait after their own warmup, so that they do not slow down the first snapshots.
        for peer in peers.values():
            peer.wait_while_running((peer.directory / "waiting").exists, "the warmup")
        self._run = start(reknit_run, "default")
        self._first = self._run.warm_up()
        self._runs = {"reknit": self._run, **peers}
        self._has_ended = False
        self._contenders = {
            name: ClockedContender(run.sandbox, lambda: self._has_ended)
            for name, run in self._runs.items()
        }
        self._own_time = self._contenders["reknit"].own_time
        for peer in peers.values():
            (peer.directory / "waiting").unlink()

    def measure_new_job(self) -> Record:
        """Measure several rounds, each of which consists of whole snapshot intervals."""

        def boundaries() -> list[int]:
            steps = self._run.steps(0)
            taken = [index for index in self._run.snapshots() if index >= self._first]
            return round_boundaries([(at, self._own_time(steps[at]["time"])) for at in taken])

        self._take_turns_until(lambda: len(boundaries()) > ROUNDS)
        return self._summarize(boundaries()) | {"warmup": WARMUP}

    def measure_stable_job(self) -> Record:
        """Measure one whole snapshot interval after a day without failures.

        The interval starts with a snapshot that is also written as a checkpoint, so it has more
        than its share of checkpoints. A median of shorter rounds would omit both costs.
        """
        step = self._run.steps(0)[-1]["step"] + 10  # All ranks must find the file in time.
        (self._run.directory / f"stable-at-{step}").touch()

        def boundaries() -> list[int]:
            return [index - 1 for index in self._run.snapshots() if index >= step][:2]

        self._take_turns_until(lambda: len(boundaries()) == 2)
        if not any(self._run.sandbox.home.rglob("step-*/manifest*")):
            raise SystemExit(f"the interval contains no checkpoint:\n{self._run.describe()}")
        return self._summarize(boundaries())

    def _take_turns_until(self, condition: Callable[[], bool]) -> None:
        def update() -> None:
            for run in self._runs.values():
                run.check_running()
            if self._run.steps(0)[-1]["attempt"]:
                raise SystemExit(
                    f"reknit restarted the ranks during the measurement:\n{self._run.describe()}"
                )
            self._has_ended = condition()

        self._has_ended = False
        take_turns(list(self._contenders.values()), TIMEOUT, SHORT_TURN, between_turns=update)

    def _summarize(self, boundaries: Sequence[int]) -> Record:
        """Return the results of the rounds between these indices of reknit's steps."""
        ends = {name: [step["time"] for step in run.steps(0)] for name, run in self._runs.items()}
        times = [ends["reknit"][index] for index in boundaries]
        rounds = [
            {name: round(one.speed(ends[name], *span), 4) for name, one in self._contenders.items()}
            for span in itertools.pairwise(times)
        ]

        def ratio(name: str) -> float:
            return round(statistics.median(rates[name] / rates["torchrun"] for rates in rounds), 4)

        first, last = boundaries[0], boundaries[-1]
        snapshots = sum(first < index <= last for index in self._run.snapshots())
        seconds = self._own_time(times[-1]) - self._own_time(times[0])
        return {
            "throughput_vs_torchrun": ratio("reknit"),
            "torchrun_vs_torchrun": ratio("noise"),
            "steps_per_second": rounds,
            "snapshot_interval_s": round(seconds / snapshots, 2),
            "overhead": blocked_share(self._run, first, last, self._own_time),
            "snapshots": snapshots,
        }


def measure_throughput(script: str) -> Record:
    """Compare a script with `State` under reknit with the plain script under torchrun."""
    with contextlib.ExitStack() as stack:
        comparison = Comparison(stack, script)
        found = comparison.measure_new_job()
        if script == "idle":
            found["stable"] = comparison.measure_stable_job()
        return found
