"""Compares public training scripts under torchrun and `reknit run`: `python bench/adopt.py --json`.

Each script of public_scripts.py runs once under each launcher, with three ranks and the same seed.
The exit status is 1 if a script cannot be run or if one of the three comparisons fails.

    same_results          The script prints the same losses and metrics.
    same_file_names       The script leaves the same files.
    same_tensors          All saved tensors, including the final parameters of every rank, are
                          bitwise identical.
    seconds_vs_torchrun   The duration of the whole command divided by torchrun's. It has no limit:
                          the runs are short.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import re
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchlib import machine
from benchlib.job import workspace
from benchlib.public_scripts import SCRIPTS, Public, prepare
from harness.job import reknit_run, torchrun
from harness.waiting import WaitFailed
from support.saved_files import saved_files

RANKS = 3
TIMEOUT = 900.0
LAUNCHERS = {"torchrun": torchrun, "reknit": reknit_run}
COMPARISONS = ("same_results", "same_file_names", "same_tensors")


class RunFailed(Exception):
    """A run did not produce an outcome that can be compared."""


@dataclass(frozen=True)
class Outcome:
    """The printed results and saved files of one run."""

    results: list[str]
    file_names: set[str]
    # The digest of each tensor, by file name and position in the file.
    tensors: dict[tuple[str, str], str]
    seconds: float


def run(launcher: str, script: Public, clones: Path) -> Outcome:
    """Run a script under a launcher in a new directory.

    Raises:
        RunFailed: If the launcher fails, the script prints no result, or a rank does not train.
        WaitFailed: If the run does not finish.
    """
    command = [*LAUNCHERS[launcher](RANKS, "--max-restarts=0"), script.script, *script.args]
    with workspace() as sandbox:
        directory = sandbox.directory / "script"
        directory.mkdir()
        prepare(script, clones, directory)
        env = {"OMP_NUM_THREADS": "1", **script.env}
        started = time.monotonic()
        job = sandbox.spawn(command, variables=env, cwd=directory)
        code = job.wait(TIMEOUT)
        seconds = time.monotonic() - started
        output = job.shown
        files = saved_files(directory)
    # The order in which the ranks print varies.
    results = sorted(re.findall(script.results, output))
    if code or not results:
        raise RunFailed(
            f"{launcher} exited with code {code} and printed {len(results)} "
            f"results:\n{output[-2000:]}"
        )
    if not all(files.get(f"final-parameters-{rank}.pt") for rank in range(RANKS)):
        raise RunFailed(f"not every rank saved its final parameters under {launcher}")
    tensors = {
        (name, key): digest for name, digests in files.items() for key, digest in digests.items()
    }
    return Outcome(results, set(files), tensors, seconds)


def compare(actual: Outcome, expected: Outcome) -> dict[str, Any]:
    """Compare reknit's outcome with torchrun's."""
    return {
        "same_results": actual.results == expected.results,
        "same_file_names": actual.file_names == expected.file_names,
        "same_tensors": actual.tensors == expected.tensors,
        "results": len(expected.results),
        "tensors": len(expected.tensors),
        "seconds_vs_torchrun": round(actual.seconds / expected.seconds, 2),
    }


def measure(name: str, clones: Path) -> dict[str, Any]:
    """Run one script under both launchers and return its record."""
    script = SCRIPTS[name]
    if missing := [
        package for package in script.needs if importlib.util.find_spec(package) is None
    ]:
        return {"error": f"the script needs {', '.join(missing)}"}
    try:
        expected = run("torchrun", script, clones)
        return compare(run("reknit", script, clones), expected)
    except (RunFailed, WaitFailed, subprocess.SubprocessError) as error:
        return {"error": str(error)}


def misses(records: dict[str, dict[str, Any]]) -> list[str]:
    """Return a message for each script that was not compared, or whose comparison failed."""
    found = []
    for name, record in records.items():
        if "error" in record:
            found.append(f"{name}: {record['error']}")
        else:
            found += [
                f"{name}: {comparison} is false"
                for comparison in COMPARISONS
                if not record[comparison]
            ]
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument(
        "--clones",
        type=Path,
        help="directory with clones of the repositories (default: clone them)",
    )
    parser.add_argument(
        "--only", default=",".join(SCRIPTS), help="names of scripts, separated by commas"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON document on stdout")
    args = parser.parse_args()
    records = {}
    with tempfile.TemporaryDirectory(prefix="bench-") as path:
        for name in args.only.split(","):
            records[name] = measure(name, args.clones or Path(path))
            print(name, records[name], file=sys.stderr, flush=True)
    missed = misses(records)
    if args.json:
        print(
            json.dumps(
                {"scripts": records, "misses": missed, "machine": machine.describe()}, indent=2
            )
        )
    for miss in missed:
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
