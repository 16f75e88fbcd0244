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

from benchlib import standbys
from benchlib.job import workspace
from benchlib.single_node import TIMEOUT, SingleNodeJob
from benchlib.time_slicing import ClockedContender, take_turns
from harness.job import reknit_run, torchrun
from harness.sandbox import Sandbox
from harness.step_log import JsonLines

SCRIPT = str(Path(__file__).resolve().parents[1] / "workloads" / "state_workloads.py")
ENDLESS = 10**9
THROUGHPUT_RANKS = 2
ROUNDS, ROUND_SECONDS, TURN_SECONDS = 3, 5.0, 0.5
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
        self.wait_for(
            lambda: standbys.have_announced(self.launcher.shown), "ready standbys", TIMEOUT, 0.2
        )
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


def measure_throughput(script: str) -> dict[str, Any]:
    """Compare a script with `State` under reknit with the plain script under torchrun."""
    with contextlib.ExitStack() as stack:

        def start(launcher: Callable[..., list[str]], mode: str) -> Run:
            sandbox = stack.enter_context(workspace())
            return Run(sandbox, launcher, THROUGHPUT_RANKS, script, mode, ENDLESS)

        peers = [start(torchrun, "peer") for _ in range(2)]
        # They wait after their own warmup, so that they do not slow down the first snapshots.
        for peer in peers:
            peer.wait_for((peer.directory / "waiting").exists, "the warmup", TIMEOUT, 0.2)
        run = start(reknit_run, "default")
        first = run.warm_up()
        boundaries: list[int] = []

        def ended() -> bool:
            return len(boundaries) > ROUNDS

        def update() -> None:
            for one in (run, *peers):
                one.check_running()
            steps = run.steps(0)
            if steps[-1]["attempt"]:
                raise SystemExit(
                    f"reknit restarted the ranks during the measurement:\n{run.describe()}"
                )
            taken = [
                (index, ours.own_time(steps[index]["time"]))
                for index in run.snapshots()
                if index >= first
            ]
            boundaries[:] = round_boundaries(taken)

        runs = (run, *peers)
        ours, theirs, noise = (ClockedContender(one.sandbox, ended) for one in runs)
        for peer in peers:
            (peer.directory / "waiting").unlink()
        take_turns([ours, theirs, noise], TIMEOUT, TURN_SECONDS, between_turns=update)
        times = [run.steps(0)[index]["time"] for index in boundaries]
        ends = [[record["time"] for record in one.steps(0)] for one in runs]
        rounds = [
            [one.speed(its, *span) for one, its in zip((ours, theirs, noise), ends, strict=True)]
            for span in itertools.pairwise(times)
        ]
        snapshots = sum(first < index <= boundaries[-1] for index in run.snapshots())
        return {
            "throughput_vs_torchrun": round(statistics.median(a / b for a, b, _ in rounds), 3),
            "torchrun_vs_torchrun": round(statistics.median(c / b for _, b, c in rounds), 3),
            "steps_per_second": [
                {
                    name: round(speed, 3)
                    for name, speed in zip(("reknit", "torchrun", "noise"), one, strict=True)
                }
                for one in rounds
            ],
            "snapshot_interval_s": round(
                (ours.own_time(times[-1]) - ours.own_time(times[0])) / snapshots, 2
            ),
            "overhead": blocked_share(run, first, boundaries[-1], ours.own_time),
            "snapshots": snapshots,
            "warmup": WARMUP,
        }
