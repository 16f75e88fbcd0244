"""Measures what a killed worker costs an unchanged Trainer in ring mode, restart mode and torchrun.

The systems take turns with the same script (workloads/restarts/trainer.py) and global batch. The
main process of each job is killed once: under torchrun ten steps after the Trainer's checkpoint,
and in restart mode halfway between two snapshots. reknit has its default settings and ready
standbys. The model is downloaded from Hugging Face. The workloads are:

    lora       Two workers train adapters for distilgpt2.
    full       Two workers train all weights of distilgpt2, on a dataset that the script tokenizes.
    sleeping   Four workers sleep for 30 s in their setup, and for 1 s in each step of a tiny model.

The main results of each job are:

    step_s          The mean step before the kill, with at least one of reknit's snapshots, and with
                    the audits that occur. torchrun's checkpoint is not included.
    recovery_s      The time from the kill until any step is done.
    failed_step_s   The time from the kill until the interrupted step is done.
    lost_s          The whole delay of the job when it has its old speed again (see lost_time.py).
    memory_mb       The peak PSS of all processes and the snapshots, without `standbys_mb`.
    standbys_mb     The memory that only the standbys use (USS).

Each ratio compares a job with the job under torchrun in the same round. The exit status is 1 if the
median of a ratio exceeds its limit, or if ring mode repeats a step. A missed goal is only reported.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import statistics
import sys
import time
from dataclasses import dataclass, replace
from typing import Any

from huggingface_hub import snapshot_download

from benchlib import machine
from benchlib.job import SCRIPTS
from benchlib.job_memory import memory_files, memory_of
from benchlib.lost_time import Failure, steps_of
from benchlib.script_restarts import MarkedJob, training
from harness.processes import AGENT_PROCESS, send_signal
from reknit.worker.state.snapshots.protocol import read_header
from workloads.warmup import WARMUP_FILE

Report = dict[str, Any]


@dataclass(frozen=True)
class Workload:
    """The size of a job, and the further arguments of its script."""

    workers: int
    accumulation: int
    arguments: tuple[str, ...]

    @property
    def slots(self) -> int:
        return self.workers * self.accumulation

    def shortened(self) -> Workload:
        """Return a variant with a tiny model, no setup and steps of half a second."""
        arguments = ("--tiny", "--setup=0", f"--pause={0.5 / self.accumulation}")
        return replace(self, arguments=self.arguments + arguments)


WORKLOADS = {
    "lora": Workload(2, 2, ("--lora",)),
    "full": Workload(2, 1, ("--batch-size=1", f"--text={SCRIPTS.parents[1] / 'LICENSE'}")),
    "sleeping": Workload(4, 4, ("--tiny", "--setup=30", "--pause=0.25")),
}
RING, RESTART, TORCHRUN = SYSTEMS = ("reknit", "reknit-restart", "torchrun")
LIMITS = {"lora": (RING, "failed_step_s", 0.15), "full": (RESTART, "recovery_s", 0.9)}
"""The system, the measure and its highest ratio to torchrun, for each workload that has a limit."""
GOALS = {
    "lora": {
        "throughput": ("at_least", 0.97),
        "lost_s": ("at_most", 0.25),
        "memory_mb": ("at_most", 1.3),
    }
}
"""The goals for the ratios of ring mode to torchrun."""

_CHECKPOINT_STEP = 2
_REPEATED_STEPS = 10
# The steps between which the normal speed is measured, unless reknit's standbys or snapshots take
# longer. Ring mode starts after its densest audits, and its last step has an audit.
_NORMAL_STEPS = {
    RING: (17, 33),
    RESTART: (_CHECKPOINT_STEP + 1, _CHECKPOINT_STEP + _REPEATED_STEPS),
    TORCHRUN: (_CHECKPOINT_STEP + 1, _CHECKPOINT_STEP + _REPEATED_STEPS),
}
_MEMORY_STEPS = 2
_KILL_DELAY = 0.2  # The seconds from the end of a step to the kill.


def measure_job(workload: Workload, system: str) -> Report:
    """Start a job, kill its main process, and end the job when it has its old speed again."""
    flags = {
        RING: ["--ring", "--attach", f"--slots={workload.slots}"],
        RESTART: ["--attach"],
        TORCHRUN: ["--max-restarts=1"],
    }[system]
    arguments = [*workload.arguments, f"--accumulation={workload.accumulation}"]
    if system == TORCHRUN:
        arguments.append(f"--save-at={_CHECKPOINT_STEP}")
    with training(
        "trainer.py",
        *flags,
        ours=system != TORCHRUN,
        ranks=workload.workers,
        arguments=arguments,
        HF_HUB_OFFLINE="1",  # Requests to the hub would add their latency to each restart.
    ) as job:

        def wait_for_step(number: int) -> None:
            job.wait_while_running(
                lambda: sum(row["step"] == number for row in job.marks("step")) >= workload.workers,
                f"step {number}",
            )

        earliest, latest = _NORMAL_STEPS[system]
        first = earliest
        if system != TORCHRUN:
            (job.directory / WARMUP_FILE).touch()
            job.wait_for_standbys()
            (job.directory / WARMUP_FILE).unlink()
            first = max(earliest, _latest_step(job) + _MEMORY_STEPS)

        # Reading the memory of a process takes CPU time, so it precedes the measured steps.
        wait_for_step(first - _MEMORY_STEPS)
        samples = [memory_of(job.sandbox.alive())]
        while _latest_step(job) < first:
            job.check_running()
            samples.append(memory_of(job.sandbox.alive()))
            time.sleep(0.1)
        memory = max(samples, key=lambda sample: sample["memory_mb"])

        wait_for_step(first + latest - earliest)
        if system != TORCHRUN:
            agent = job.sandbox.pids(AGENT_PROCESS)[0]
            job.wait_while_running(  # The cost of a snapshot appears in the following step.
                lambda: any(first <= step < _latest_step(job) for step in _snapshots(agent)),
                "a snapshot",
            )
        if system == RESTART:
            kill_at = job.wait_while_running(lambda: _middle_of_interval(job, agent), "a snapshot")
        else:
            wait_for_step(last := _latest_step(job))
            kill_at = steps_of(job.marks("step"))[last].time + _KILL_DELAY
        time.sleep(max(0.0, kill_at - time.time()))

        victim = [row["pid"] for row in job.marks("step") if row["is_main"]][-1]
        killed_at = send_signal(signal.SIGKILL, victim)
        failure = Failure(
            killed_at, victim, first, workload.workers, workload.slots, is_ring=system == RING
        )
        cost = job.wait_while_running(lambda: failure.cost(job.marks("step")), "the old speed")
        if any(row["step"] == 1 and row["time"] > killed_at for row in job.marks("step")):
            raise SystemExit(f"the script did not resume:\n{job.describe()}")
        if system == TORCHRUN and cost["steps_repeated"] != _REPEATED_STEPS:
            raise SystemExit(f"torchrun did not repeat {_REPEATED_STEPS} steps: {cost}")
        job.sandbox.terminate(grace=2.0)  # The job needs no final checkpoint.
    return cost | memory


def _latest_step(job: MarkedJob) -> int:
    return max(row["step"] for row in job.marks("step"))


def _snapshots(agent: int) -> list[int]:
    """Return the steps of the snapshots that an agent holds, in ascending order."""
    steps = set()
    for descriptor in memory_files(agent, "reknit-snapshot"):
        with contextlib.suppress(OSError), descriptor.open("rb") as file:
            if header := read_header(file.fileno()):
                steps.add(header.step)
    return sorted(steps)


def _middle_of_interval(job: MarkedJob, agent: int) -> float | None:
    """Return the time halfway to the next snapshot, unless it is unknown or has passed."""
    snapshots = _snapshots(agent)
    steps = steps_of(job.marks("step"))
    times = [steps[number].time for number in snapshots if number in steps]
    if len(times) < 2:
        return None
    middle = times[-1] + (times[-1] - times[-2]) / 2
    return middle if middle > time.time() else None


def summarize(workload: str, runs: dict[str, list[Report]]) -> Report:
    """Return the report for the jobs of each system, with the ratios, the goals and the misses."""
    ratios = {}
    for system in (RING, RESTART):
        pairs = list(zip(runs[system], runs[TORCHRUN], strict=True))
        ratios[system] = {
            name: [round(ours[name] / theirs[name], 3) for ours, theirs in pairs]
            for name in ("recovery_s", "failed_step_s", "lost_s", "memory_mb")
        }
        ratios[system]["throughput"] = [
            round(theirs["step_s"] / ours["step_s"], 3) for ours, theirs in pairs
        ]

    goals = {}
    for name, (direction, goal) in GOALS.get(workload, {}).items():
        ratio = statistics.median(ratios[RING][name])
        is_met = ratio >= goal if direction == "at_least" else ratio <= goal
        if name == "lost_s":
            is_met &= all(run["has_old_speed"] for run in runs[RING])
        goals[name] = {"ratio": ratio, direction: goal, "met": is_met}

    misses = []
    if any(run["steps_repeated"] for run in runs[RING]):
        misses.append(f"{RING}: ring mode has repeated steps")
    if workload in LIMITS:
        system, name, limit = LIMITS[workload]
        if (ratio := statistics.median(ratios[system][name])) > limit:
            misses.append(f"{system}: {name} is {ratio} times torchrun's; the limit is {limit}")
    return {"workload": workload, "runs": runs, "ratios": ratios, "goals": goals, "misses": misses}


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--workload", choices=WORKLOADS, default="lora")
    parser.add_argument("--repeats", type=int, default=3, help="the number of jobs per system")
    parser.add_argument(
        "--quick",
        action="store_true",
        help="only check that the benchmark works, with a tiny model, one round and no limits",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    workload = WORKLOADS[args.workload].shortened() if args.quick else WORKLOADS[args.workload]
    if args.workload != "sleeping" and not os.environ.get("HF_HUB_OFFLINE"):
        snapshot_download(
            "distilbert/distilgpt2", allow_patterns=["*.json", "*.txt", "model.safetensors"]
        )

    runs: dict[str, list[Report]] = {system: [] for system in SYSTEMS}
    for _ in range(1 if args.quick else args.repeats):
        for system in SYSTEMS:  # reknit runs first, so that a cold page cache cannot favor it.
            started_at = time.monotonic()
            run = measure_job(workload, system)
            runs[system].append(run | {"job_s": round(time.monotonic() - started_at)})
            print(system, runs[system][-1], file=sys.stderr, flush=True)
    report = summarize(args.workload, runs) | {"machine": machine.describe()}
    if args.quick:
        report |= {"goals": {}, "misses": []}
    if args.json:
        print(json.dumps(report, indent=2))
    else:
        for name, value in (report["ratios"] | report["goals"]).items():
            print(name, json.dumps(value))
    for miss in report["misses"]:
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if report["misses"] else 0


if __name__ == "__main__":
    sys.exit(main())
