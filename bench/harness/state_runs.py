"""Launches `workloads/state_workloads.py`, and measures its throughput with `State` against torchrun without it.

The three contenders are reknit, torchrun, and a second torchrun that shows the noise. Each starts
once. After the warmup, they take turns on the machine (in_turns.py). A pause lasts about one
second, so reknit does not take it for a failure. `State` schedules its work by the clock, so the
ranks get a clock that stands still during the pauses. Otherwise they would take three times as many
snapshots per step as in a real job.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import statistics
import struct
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from harness import standbys
from harness.in_turns import ClockedContender, take_turns
from harness.offspring import ProcessTracker

SCRIPT = str(Path(__file__).resolve().parents[1] / "workloads" / "state_workloads.py")
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
REKNIT = [sys.executable, "-m", "reknit.cli", "run"]
TIMEOUT = 900.0
ENDLESS = 10**9
THROUGHPUT_RANKS = 2
ROUNDS, ROUND_SECONDS, TURN_SECONDS = 3, 5.0, 0.5
WARMUP = "until the standbys are ready and two snapshots have allocated their memory"

Record = dict[str, Any]


class Run:
    """One launch of a training script in its own directory."""

    def __init__(
        self,
        offspring: ProcessTracker,
        directory: Path,
        launcher: list[str],
        ranks: int,
        *args: object,
    ) -> None:
        self.offspring, self.directory, self.ranks = offspring, directory, ranks
        directory.mkdir()
        (directory / "paused").write_bytes(struct.pack("d", 0.0))
        self._log = directory / "output.log"
        self._steps: list[list[Record]] = [[] for _ in range(ranks)]
        self._offsets = [0] * ranks
        self.process = offspring.start(
            [*launcher, f"--nproc-per-node={ranks}", SCRIPT, *map(str, args)],
            tag=directory.name,
            log=self._log,
            env={"OMP_NUM_THREADS": "1", "REKNIT_HOME": str(directory / "home")},
            cwd=directory,
        )

    def output(self) -> str:
        """Return what the launcher and the ranks have printed."""
        return self._log.read_text(errors="replace")

    def steps(self, rank: int) -> list[Record]:
        """Return the steps that a rank has logged.

        Only new lines are parsed, so polling takes little CPU time.
        """
        with (
            contextlib.suppress(FileNotFoundError),
            (self.directory / f"steps-{rank}.jsonl").open("rb") as file,
        ):
            file.seek(self._offsets[rank])
            for line in file.read().split(b"\n")[:-1]:
                self._offsets[rank] += len(line) + 1
                self._steps[rank].append(json.loads(line))
        return self._steps[rank]

    def snapshots(self) -> list[int]:
        """Return the index of each step that directly follows a snapshot."""
        pairs = enumerate(itertools.pairwise(self.steps(0)), 1)
        return [
            index for index, (before, after) in pairs if after["snapshots"] != before["snapshots"]
        ]

    def check_running(self) -> None:
        """End the benchmark if the launcher has exited."""
        if self.process.poll() is not None:
            raise SystemExit(f"the run ended early:\n{self.output()[-4000:]}")

    def wait_until(self, condition: Callable[[], object], interval: float = 0.02) -> None:
        """Poll a condition while the run continues."""
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            self.check_running()
            if time.monotonic() > deadline:
                raise SystemExit(f"the run timed out:\n{self.output()[-4000:]}")
            time.sleep(interval)

    def warm_up(self) -> int:
        """Wait for the first snapshot that ends the `WARMUP`, and return the index of the step after it."""
        self.wait_until(lambda: standbys.have_announced(self._log), 0.2)
        count = max(1, len(self.snapshots()))
        self.wait_until(lambda: len(self.snapshots()) > count, 0.1)
        return self.snapshots()[-1]

    def results(self) -> list[Record]:
        """Wait for the end of the run, and return each rank's result."""
        if self.process.wait(TIMEOUT):
            raise SystemExit(f"the run failed:\n{self.output()[-4000:]}")
        return [
            json.loads((self.directory / f"result-{rank}.json").read_text())
            for rank in range(self.ranks)
        ]


def blocked_share(
    run: Run, first: int, last: int, clock: Callable[[float], float] = float
) -> float:
    """Return the share of the time between steps, from the step with the index `first` to that with the index `last`.

    The time counts from the moment at which the slowest rank ends a step until the slowest rank
    starts the next one.
    """
    run.wait_until(lambda: all(len(run.steps(rank)) > last for rank in range(run.ranks)))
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
    """Group snapshot intervals into rounds of at least `ROUND_SECONDS`, given the step and time of each snapshot."""
    boundaries = [snapshots[0]]
    for step, at in snapshots:
        if at - boundaries[-1][1] >= ROUND_SECONDS:
            boundaries.append((step, at))
    return [step for step, _ in boundaries[: ROUNDS + 1]]


def measure_throughput(script: str) -> dict[str, Any]:
    """Return the throughput of a script with `State` under reknit, relative to that without it under torchrun."""
    with tempfile.TemporaryDirectory(prefix="bench-") as path, contextlib.ExitStack() as stack:

        def start(name: str, launcher: list[str], mode: str) -> Run:
            offspring = stack.enter_context(ProcessTracker())
            return Run(
                offspring, Path(path, name), launcher, THROUGHPUT_RANKS, script, mode, ENDLESS
            )

        peers = [start(name, TORCHRUN, "peer") for name in ("torchrun", "noise")]
        # They wait after their own warmup, so that they do not slow down the first snapshots.
        for peer in peers:
            peer.wait_until((peer.directory / "waiting").exists, 0.2)
        run = start("reknit", REKNIT, "default")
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
                    f"reknit restarted the ranks during the measurement:\n{run.output()[-4000:]}"
                )
            taken = [
                (index, ours.own_time(steps[index]["time"]))
                for index in run.snapshots()
                if index >= first
            ]
            boundaries[:] = round_boundaries(taken)

        runs = (run, *peers)
        ours, theirs, noise = (
            ClockedContender(one.offspring, ended, directory=one.directory) for one in runs
        )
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
