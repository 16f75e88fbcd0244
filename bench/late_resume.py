"""Checks that a resume late in an epoch is as fast as an early one, in a job that its loader's workers limit.

    python bench/late_resume.py --json

One of two ranks is killed in step 350, and in a second run in step 1,400. `resume_s` is the time
from the kill until rank 0 has its first batch. Both runs must give the weights of the script
without `State` under torchrun. Exit status 1 means a missed target.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from harness import standbys
from harness.offspring import ProcessTracker

SCRIPT = str(Path(__file__).resolve().parent / "workloads" / "loader_bound.py")
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
REKNIT = [sys.executable, "-m", "reknit.cli", "run", "--nproc-per-node=2"]
KILL_STEPS = {"early": 350, "late": 1400}
MAX_EXTRA_SECONDS = 2.0
TIMEOUT = 300.0


def run(launcher: list[str], directory: Path, kill_at: int) -> str:
    """Run the script, and return the hash of its weights.

    A restart is slower until the standbys are ready, so the script postpones its kill until then.
    """
    print(f"starting the {directory.name} run", file=sys.stderr, flush=True)
    directory.mkdir()
    log = directory / "output.log"
    variables = {"OMP_NUM_THREADS": "1", "REKNIT_HOME": str(directory / "home")}
    with ProcessTracker() as tracker:
        process = tracker.start(
            [*launcher, SCRIPT, str(kill_at)], tag="job", log=log, env=variables, cwd=directory
        )
        deadline, ready = time.monotonic() + TIMEOUT, directory / "ready"
        while process.poll() is None and time.monotonic() < deadline:
            if not ready.exists() and standbys.have_announced(log):
                print("the standbys are ready", file=sys.stderr, flush=True)
                ready.touch()
            time.sleep(0.2)
        if process.returncode != 0:
            raise SystemExit(
                f"the run failed or timed out:\n{log.read_text(errors='replace')[-4000:]}"
            )
    return (directory / "result").read_text()


def measure(root: Path) -> dict[str, Any]:
    expected = run(TORCHRUN, root / "reference", 0)
    report: dict[str, Any] = {}
    for name, step in KILL_STEPS.items():
        weights = run(REKNIT, root / name, step)
        resumed_at, seconds = (root / name / "resumed").read_text().split()
        report[name] = {
            "killed_at": step,
            "resumed_at": int(resumed_at),
            "resume_s": round(float(seconds), 2),
            "identical": weights == expected,
        }
    return report | {"extra_s": round(report["late"]["resume_s"] - report["early"]["resume_s"], 2)}


def missed_targets(report: dict[str, Any]) -> list[str]:
    missed = [
        f"the {name} resume gave other weights"
        for name in KILL_STEPS
        if not report[name]["identical"]
    ]
    if report["late"]["resumed_at"] <= KILL_STEPS["early"]:
        missed.append(
            f"the late run resumed at step {report['late']['resumed_at']}, so nothing was compared"
        )
    if report["extra_s"] > MAX_EXTRA_SECONDS:
        missed.append(f"the late resume took {report['extra_s']} s longer than the early one")
    return missed


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", action="store_true", help="print one JSON document")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-") as path:
        report = measure(Path(path))
    print(
        json.dumps(report, indent=2)
        if args.json
        else "\n".join(f"{name}: {row}" for name, row in report.items())
    )
    missed = missed_targets(report)
    for message in missed:
        print(f"missed: {message}", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
