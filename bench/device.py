"""Measures the traffic between device and host in ring mode, on a fake accelerator: `python bench/device.py --json`.

Two workers train with 8 slots in blocks of 4. For each transport, the report has the bytes that are
copied per step and worker, in units of the gradient size, and how often per step the host waits for
results of the device. It shows the higher value of the two workers. DDP copies one gradient size
each way over gloo, and nothing over NCCL.

The device transport uses gloo in place of NCCL. With each transport, a further run survives a
killed worker, a join, a stop and a resume. All runs must end with the weights of a single process
on the CPU.

The exit status is 1 if the weights differ or a value exceeds its limit.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from harness import machine
from harness.job import SCRIPTS, Job, wait_for
from harness.offspring import ProcessTracker
from harness.stage import WITHIN, DidNotHappen, Stage

from reknit.events import CheckpointRestored, RingRecovered

SCRIPT = "on_device.py"
TRANSPORTS = {"tcp": "tcp", "device": "gloo"}
LIMITS = {
    "tcp": {"to_host": 1.1, "to_device": 1.1, "syncs": 1},
    # The ring thread also waits, for the all-reduce.
    "device": {"to_host": 0.05, "to_device": 0.05, "syncs": 2},
}
Result = dict[str, Any]


def results(directory: Path) -> list[Result]:
    return [json.loads(file.read_text()) for file in directory.glob("*.final")]


def make_job(offspring: ProcessTracker, directory: Path, transport: str, *args: str) -> Job:
    (directory / "home").mkdir(exist_ok=True)
    # Snapshots are limited to a share of the training time, rather than to a number of bytes per
    # step.
    flags = (
        "--transport",
        transport,
        "--last-call",
        "60",
        *(() if args else ("--snapshot-memory", "1")),
    )
    return Job(
        offspring,
        directory / "home",
        SCRIPT,
        [str(directory), "--device", "fake", *args],
        workers=2,
        flags=flags,
    )


def finish(job: Job, directory: Path) -> list[Result]:
    if job.wait(5 * WITHIN) != 0 or len(results(directory)) < 2:
        raise DidNotHappen(f"the job did not complete on two workers:\n{job.printed()}")
    return results(directory)


def run_on_cpu(directory: Path) -> list[Result]:
    subprocess.run([sys.executable, SCRIPTS / SCRIPT, directory], check=True)
    return results(directory)


def run_without_failures(directory: Path, transport: str) -> list[Result]:
    with ProcessTracker() as offspring:
        job = make_job(offspring, directory, transport)
        job.start()
        return finish(job, directory)


def run_with_failures(directory: Path, transport: str) -> list[Result]:
    with ProcessTracker() as offspring:
        job = make_job(offspring, directory, transport, "--faults")
        job.start()
        with job.listening() as (bus, log):
            wait_for(
                "the recovery",
                lambda: (directory / "died").exists() and log.of(RingRecovered),
                WITHIN,
            )
            Stage(bus, log, [], job).trains(2)
        job.stop(WITHIN)
        job.start()
        with job.listening() as (_, log):
            wait_for(
                "the resume",
                lambda: any(event.step for event in log.of(CheckpointRestored)),
                WITHIN,
            )
        (directory / "go").touch()
        return finish(job, directory)


def measure() -> dict[str, Any]:
    report: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as root:
        finals = run_on_cpu(Path(tempfile.mkdtemp(dir=root)))
        for name, transport in TRANSPORTS.items():
            workers = run_without_failures(Path(tempfile.mkdtemp(dir=root)), transport)
            traffic = [worker["traffic"] for worker in workers]
            report[name] = {key: round(max(each[key] for each in traffic), 3) for key in traffic[0]}
            finals += workers + run_with_failures(Path(tempfile.mkdtemp(dir=root)), transport)
    return {
        "identical": len({final["sha256"] for final in finals}) == 1,
        **report,
        "machine": machine.describe(),
    }


def misses(report: dict[str, Any]) -> list[str]:
    found = [] if report["identical"] else ["the weights differ from those of the CPU run"]
    for name, limits in LIMITS.items():
        over = [key for key, limit in limits.items() if report[name][key] > limit]
        found += [f"{name}: {key} is {report[name][key]}, more than {limits[key]}" for key in over]
    return found


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    report = measure()
    if args.json:
        print(json.dumps(report, indent=2))
    else:
        print(*(f"{name}: {report[name]}" for name in ("identical", *TRANSPORTS)), sep="\n")
    for miss in misses(report):
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if misses(report) else 0


if __name__ == "__main__":
    sys.exit(main())
