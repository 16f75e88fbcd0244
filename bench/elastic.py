"""Checks that every optimizer step has the same samples while nodes join and leave.

    python bench/elastic.py --json
    python bench/elastic.py --only trainer

The scripts are in workloads/elastic. Each line that they add for reknit ends with `# reknit`, and
the reference is the script without these lines on one rank under torchrun. Each node is a launcher
with one rank and `--nnodes 1:4`. The job grows from one node to four and shrinks to one again. Its
global batch has eight micro-batches, so it cannot use three nodes. `sizes` lists the world size of
each attempt, as its ranks recorded it. Exit status 1 means a missed target, in which case the logs
are kept.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchlib import marked_scripts, resize_checks
from benchlib.job import NAME, SCRIPTS, BenchJob, Log, workspace
from benchlib.soak.records import Records
from harness import waiting
from harness.job import torchrun
from harness.waiting import WaitFailed
from reknit.bus.bus_thread import BusThread
from reknit.events import DrainRequested, NodeReady
from workloads.elastic.settings import HOLD_FILE, PACE_FILE, STEPS_PER_EPOCH, WEIGHTS_FILE
from workloads.soak_records import write_length

WORKLOADS = SCRIPTS / "elastic"
MODULES = (WORKLOADS / "regression.py", WORKLOADS / "settings.py", SCRIPTS / "soak_records.py")
TRAINERS = ("trainer", "lightning")
NAMES = ("ddp", "fsdp2", *TRAINERS, "stream")
SIZES = [1, 2, 4, 2, 1]
MAX_WEIGHT_DIFFERENCE = 1e-9
MAX_TRAINER_LINES = 2
STEPS_PER_CHANGE = 4
STEPS_WITH_SPARE = 12
TIMEOUT = 600.0


class JobFailed(Exception):
    """Raised if a launcher exits too early, or with an error."""


class History:
    """Changes the nodes of a job.

    Each change waits until the job has trained after the previous one.

    Attributes:
        problems: Descriptions of the resizes that resumed at the wrong step.
    """

    def __init__(self, job: BenchJob, records: Records, bus: BusThread, log: Log) -> None:
        self._job = job
        self._records = records
        self._bus = bus
        self._log = log
        self._start_time = time.monotonic()
        self.problems: list[str] = []

    def run(self) -> None:
        """Take the job through one, two, three, four, three, two and one nodes."""
        self._job.add_node()
        self._train("the start")
        self._resize("a join", self._job.add_node, planned=True)
        self._add_spare()
        self._resize("a join", self._job.add_node, planned=True)
        self._resize("a kill inside an accumulation", self._kill_inside_accumulation, planned=False)
        self._kill_spares()
        self._resize("a drain", self._drain, planned=True)

    def _resize(self, cause: str, change: Callable[[], object], *, planned: bool) -> None:
        attempts = self._records.attempts
        count = len(attempts)
        change()
        self._wait_for(f"a step after {cause}", lambda: len(attempts) > count)
        self.problems += resize_checks.resume_problems(
            attempts[count - 1], attempts[count], planned=planned
        )
        self._train(cause)

    def _add_spare(self) -> None:
        node = self._job.add_node()
        self._wait_for(
            f"node {node}", lambda: any(ready.node == node for ready in self._log.of(NodeReady))
        )
        self._train("a join", STEPS_WITH_SPARE)

    def _kill_inside_accumulation(self) -> None:
        node = self._node_of_rank(0)
        hold = self._job.sandbox.directory / HOLD_FILE
        hold.touch()
        self._wait_for("rank 0 to stop inside an accumulation", lambda: not hold.exists())
        self._kill(node)

    def _kill_spares(self) -> None:
        members = {self._node_of_rank(rank) for rank in range(self._records.attempts[-1].size)}
        for node in set(self._job.nodes) - members:
            self._kill(node)
        self._train("a kill of the spare node")

    def _kill(self, node: str) -> None:
        self._job.kill_node(node)
        self._job.nodes.remove(node)

    def _drain(self) -> None:
        node = self._node_of_rank(0)
        self._bus.publish(NAME, DrainRequested(target=node, reason="benchmark"))
        self._job.nodes.remove(node)

    def _node_of_rank(self, rank: int) -> str:
        for node in self._job.nodes:
            if self._records.rank_pids[rank] in self._job.pids(node):
                return node
        raise JobFailed(f"rank {rank} has exited unexpectedly")

    def _train(self, cause: str, steps: int = STEPS_PER_CHANGE) -> None:
        target = self._records.steps + steps
        self._wait_for(f"{steps} steps after {cause}", lambda: self._records.steps >= target)
        seconds = time.monotonic() - self._start_time
        usage = f"{self._records.attempts[-1].size} of {len(self._job.nodes)} nodes"
        print(f"{seconds:5.0f} s: step {target} ran on {usage} after {cause}", file=sys.stderr)

    def _wait_for(self, what: str, condition: Callable[[], bool]) -> None:
        def is_met() -> bool:
            for node in self._job.nodes:
                if (code := self._job.launchers[node].process.poll()) is not None:
                    raise JobFailed(
                        f"node {node} exited with code {code} during the wait for {what}"
                    )
            self._records.update()
            return condition()

        waiting.until(is_met, what, TIMEOUT, every=0.1)


def run_elastic(script: Path, directory: Path, records: Records) -> tuple[int, list[str]]:
    """Run a script through the history, and return its intended length and any wrong resumes."""
    copy = marked_scripts.install(script, MODULES, directory, with_reknit=True)
    (directory / PACE_FILE).touch()
    # By default, the second growth would wait for several restart times.
    flags = ["--grow-after=0"]
    if script.stem in TRAINERS:
        # A standby that has imported a framework is valid for only one world size, so each resize
        # would discard it.
        flags.append("--preload-packages=torch,torch._dynamo")
    with workspace(directory) as sandbox:
        job = BenchJob(sandbox, str(copy), nodes=0, max_nodes=max(SIZES), ring=False, flags=flags)
        job.start()
        with job.listening() as (bus, log):
            history = History(job, records, bus, log)
            history.run()
        # A whole further epoch shows whether the last resize has affected more than the interrupted
        # one.
        steps = (records.steps // STEPS_PER_EPOCH + 2) * STEPS_PER_EPOCH
        write_length(directory, steps)
        (directory / PACE_FILE).unlink()
        job.wait(TIMEOUT)
        for node in job.nodes:
            if code := job.launchers[node].wait():
                raise JobFailed(f"node {node} exited with code {code}")
    records.update()
    return steps, history.problems


def run_reference(script: Path, directory: Path, steps: int) -> Records:
    """Run a script without reknit's lines under torchrun, at the initial world size."""
    directory.mkdir()
    copy = marked_scripts.install(script, MODULES, directory, with_reknit=False)
    write_length(directory, steps)
    command = [*torchrun(SIZES[0]), str(copy)]
    with workspace(directory) as sandbox:
        code = sandbox.spawn(command, variables={"OMP_NUM_THREADS": "1"}).wait(TIMEOUT)
    if code:
        raise JobFailed(f"the reference exited with code {code}")
    records = Records(directory)
    records.update()
    return records


def measure(name: str, directory: Path) -> tuple[dict[str, Any], list[str]]:
    """Return the result of one script, and the targets that it has missed."""
    script = WORKLOADS / f"{name}.py"
    records = Records(directory)
    try:
        steps, problems = run_elastic(script, directory, records)
        reference = run_reference(script, directory / "reference", steps)
    except (JobFailed, WaitFailed) as error:
        problems = [str(error)]
        same_samples = False
        difference = None
    else:
        steps = max(steps, records.steps)
        sample_problems = resize_checks.step_sample_problems(
            records.executions, reference.samples(), steps
        )
        problems += sample_problems
        same_samples = not sample_problems
        weights = [
            json.loads((run / WEIGHTS_FILE).read_text())
            for run in (directory, directory / "reference")
        ]
        difference = resize_checks.max_weight_difference(*weights)
    row = {
        "script": name,
        "sizes": [attempt.size for attempt in records.attempts],
        "same_samples": same_samples,
        "max_weight_difference": difference,
        "lines_added": marked_scripts.lines_added(script),
    }
    return row, problems + missed_targets(row)


def missed_targets(row: dict[str, Any]) -> list[str]:
    """Describe the targets for the sizes, the weights and the added lines that a result misses."""
    missed = []
    if row["sizes"] != SIZES:
        missed.append(f"the world sizes were {row['sizes']} instead of {SIZES}")
    if row["max_weight_difference"] is None:
        missed.append("the final weights are missing or not finite")
    elif row["max_weight_difference"] > MAX_WEIGHT_DIFFERENCE:
        missed.append(f"the weights differ by {row['max_weight_difference']:.1e}")
    if row["script"] in TRAINERS and row["lines_added"] > MAX_TRAINER_LINES:
        missed.append(f"the script needs {row['lines_added']} lines")
    return missed


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--only", nargs="+", choices=NAMES, default=NAMES, help="the scripts to run (default: all)"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON document")
    args = parser.parse_args()
    rows = []
    status = 0
    for name in args.only:
        directory = Path(tempfile.mkdtemp(prefix="elastic-"))
        print(f"{name}: the logs are in {directory}", file=sys.stderr)
        row, missed = measure(name, directory)
        rows.append(row)
        print(row, *(f"missed: {name}: {message}" for message in missed), sep="\n", file=sys.stderr)
        if missed:
            status = 1
        else:
            shutil.rmtree(directory)
    print(json.dumps(rows, indent=2) if args.json else "\n".join(map(str, rows)))
    return status


if __name__ == "__main__":
    sys.exit(main())
