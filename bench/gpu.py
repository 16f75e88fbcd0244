"""Measures both modes on one GPU, beside plain `python`, torchrun and DCP's asynchronous save.

The jobs (benchlib/gpu_cases.py) use the GPU one after another, while the next ones import their
packages. They need about 80 GB of device memory, 100 GB of host memory and 40 GB of disk, but no
network. The results of each job are:

    step_s          The median step after the warmup. `steps_s` has all steps from the second on.
    save_delay_s    The total delay of the training, per save. It omits a process's first saves,
                    which allocate memory. DCP's includes up to 40 steps during its write.
    kill            The delay after a kill: the script's own setup, the repeated steps and the rest.
                    The setup includes `imports_s`, which is short if reknit's standbys were ready.
    device_mb       The highest peak of a worker's allocated tensors.
    memory_mb       The PSS of all processes and snapshots before the kill or at the end, without
                    `standbys_mb`.

`--out` is rewritten after each job. To publish it, store it as bench/results/gpu.json, and run
`python bench/run.py --page`. The exit status is 1 if a job has failed or a goal is missed.
"""

from __future__ import annotations

import argparse
import contextlib
import datetime
import json
import mmap
import os
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from pathlib import Path

import psutil

from benchlib import gpu_cases, machine
from benchlib.gpu_cases import CASES, Case, Mark, Report
from benchlib.job_memory import memory_of
from harness.processes import send_signal
from harness.sandbox import REKNIT, Sandbox
from harness.step_log import JsonLines

_SCRIPT = Path(__file__).resolve().parent / "workloads" / "restarts" / "language_model.py"
_PACKAGES = ("torch", "transformers", "accelerate", "peft")
_JOBS_AHEAD = 2
_IMPORT_SECONDS = 120
_STANDBY_SECONDS = 15
_LAST_START = 0.85  # No job starts after this fraction of the time.
_LOG_LINES = 40
_TOUCH_SECONDS = 20
_TOUCH_BYTES = 2**28
_SPARE_BYTES = 8 * 2**30
_SNAPSHOT_BYTES = 64 * 2**30


class Job:
    """A case whose script has been started, and waits for :meth:`run` before it uses the GPU."""

    def __init__(self, case: Case, *, small: bool) -> None:
        self._case = case
        self._cleanup = contextlib.ExitStack()
        temporary = tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True)
        directory = Path(self._cleanup.enter_context(temporary))
        self._sandbox = self._cleanup.enter_context(Sandbox(directory, log=directory / "log"))
        self._log = JsonLines(directory, "marks.jsonl")
        self._marks: list[Mark] = []
        arguments = case.arguments.split() + ["--small"] * small
        if case.kill_at:
            arguments.append(f"--hold-at={case.kill_at}")
        variables = {
            "CUDA_VISIBLE_DEVICES": os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0],
            "SHARED_GPU": "1",
            "NCCL_SOCKET_IFNAME": "lo",
            "GLOO_SOCKET_IFNAME": "lo",
            "NCCL_IB_DISABLE": "1",
            # The default is a share of the free memory, which a virtual machine may understate.
            "REKNIT_SNAPSHOT_MEMORY": str(_SNAPSHOT_BYTES >> 20),
            "HF_HUB_OFFLINE": "1",
            "PYTHONUNBUFFERED": "1",
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # With that store, some restarts hang.
        }
        command = [*(case.launcher or [sys.executable]), _SCRIPT, *arguments]
        self._command = self._sandbox.spawn(command, variables=variables)

    def run(self, deadline: float) -> Report:
        """Train until the case's last step or its limit, and return the results so far."""
        case = self._case
        imported = self._wait_for("imported", min(deadline, time.time() + _IMPORT_SECONDS))
        started = time.time()
        deadline = min(deadline, started + case.seconds)
        self._sandbox.open("gate")
        killed_at = memory = None
        if case.kill_at and (held := self._wait_for("hold", deadline)):
            if "--saver=reknit" in case.arguments:
                self._wait_for_standbys(min(deadline, time.time() + _STANDBY_SECONDS))
            # Reading the memory delays a process, so it never happens between measured steps.
            memory = memory_of(self._sandbox.alive())
            killed_at = send_signal(signal.SIGKILL, held["pid"])
        is_complete = self._wait_for("saved", deadline, or_step=case.steps)

        result = gpu_cases.measure(case, self._marks, killed_at)
        result |= memory or memory_of(self._sandbox.alive())
        result["job_s"] = round(time.time() - started, 1)
        result["is_emulated"] = bool(imported and imported["is_emulated"])
        if not is_complete:
            code = self._command.process.poll()
            result["problem"] = "timed out" if code is None else f"exited with code {code}"
        result["log"] = [line[:300] for line in self._command.shown.splitlines()[-_LOG_LINES:]]
        return result

    def _wait_for(self, name: str, deadline: float, or_step: int | None = None) -> Mark | None:
        """Return the first mark of a name or a step, or None after an exit or the deadline."""
        while True:
            has_ended = not self._command.is_running or time.time() > deadline
            self._marks += self._log.read_new()
            for mark in self._marks:
                if mark["name"] == name or (or_step and mark["step"] == or_step):
                    return mark
            if has_ended:
                return None
            time.sleep(0.05)

    def _wait_for_standbys(self, deadline: float) -> None:
        """Let the standbys finish their imports, as they have in any job that is not this young."""
        command = [*REKNIT, "status", "--json"]
        with contextlib.suppress(subprocess.SubprocessError, LookupError, ValueError):
            while time.time() < deadline:
                status = subprocess.check_output(
                    command, env=self._sandbox.env, stderr=subprocess.DEVNULL, timeout=10
                )
                if json.loads(status)["nodes"][0]["standbys"] == "ready":
                    return
                time.sleep(1)

    def close(self) -> None:
        """Kill the job's processes, and delete its files."""
        self._cleanup.close()


def touch_memory() -> int:
    """Use the memory that the jobs need once, and return the bytes that the time has sufficed for.

    A virtual machine may be slow to provide a page for the first time, which would penalize the
    first job that needs it.
    """
    deadline = time.monotonic() + _TOUCH_SECONDS
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_POPULATE

    def touch(_: int) -> mmap.mmap | None:
        while time.monotonic() < deadline:
            if psutil.virtual_memory().available > _SPARE_BYTES:
                return mmap.mmap(-1, _TOUCH_BYTES, flags)
            time.sleep(0.1)  # The machine's memory may grow as it is used.
        return None

    with ThreadPoolExecutor(max(1, min(8, machine.cores() // 2))) as pool:
        blocks = list(pool.map(touch, range(_SNAPSHOT_BYTES // _TOUCH_BYTES)))
    return sum(map(len, filter(None, blocks)))


def summarize(results: dict[str, Report], *, small: bool) -> Report:
    goals = gpu_cases.goals(results)
    misses = [
        f"{name} is {goal['value']:.2f}, and the goal is {goal['at_most']}"
        for name, goal in goals.items()
        if not goal["met"]
    ]
    is_rehearsal = small or any(result.get("is_emulated") for result in results.values())
    return {"is_rehearsal": is_rehearsal, "goals": goals, "misses": misses, "cases": results}


def show(name: str, result: Report) -> None:
    details = ("steps_s", "steps_after_kill", "log", "is_emulated")
    summary = {key: value for key, value in result.items() if key not in details}
    log = result.get("log", []) if "problem" in result else []
    print(f"{name} {json.dumps(summary)}", *log, sep="\n    ", file=sys.stderr, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES), metavar="CASE")
    parser.add_argument("--out", type=Path, help="the file for the results")
    parser.add_argument("--seconds", type=float, default=450, help="the limit for all jobs")
    parser.add_argument("--small", action="store_true", help="only rehearse, with a tiny model")
    parser.add_argument("--json", action="store_true", help="print the report as JSON on stdout")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    started = time.time()
    stored = {
        "command": "python bench/gpu.py",
        "date": datetime.datetime.now(datetime.UTC).date().isoformat(),
        "machine": machine.describe() | {name: version(name) for name in _PACKAGES},
    }

    results: dict[str, Report] = {}
    jobs: dict[str, Job] = {}
    try:
        for position, name in enumerate(args.only):
            try:
                if time.time() > started + _LAST_START * args.seconds:
                    results[name] = {"problem": "not started before the deadline"}
                else:
                    for following in args.only[position : position + 1 + _JOBS_AHEAD]:
                        if following not in jobs:
                            jobs[following] = Job(CASES[following], small=args.small)
                    if position == 0 and not args.small:
                        stored["machine"]["touched_gb"] = round(touch_memory() / 1e9)
                        stored["machine"] |= machine.describe()
                    with contextlib.closing(jobs[name]) as job:
                        results[name] = job.run(started + args.seconds)
            except Exception as error:  # noqa: BLE001 - The other cases must still run.
                results[name] = {"problem": repr(error)}
            show(name, results[name])
            report = stored["report"] = summarize(results, small=args.small)
            if args.out:
                args.out.write_text(json.dumps(stored, indent=2) + "\n")
    finally:
        for job in jobs.values():
            job.close()

    if args.json:
        print(json.dumps(report, indent=2))
    for miss in report["misses"]:
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if report["misses"] or any("problem" in each for each in results.values()) else 0


if __name__ == "__main__":
    sys.exit(main())
