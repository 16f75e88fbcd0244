"""Runs all benchmarks with short settings (`make bench`), and prints one JSON report.

Progress goes to stderr.

Each benchmark runs in its own process. The exit status is 1 if any of them misses a target. For
longer runs, see `python bench/<name>.py --help` and docs/benchmarks.md.

`--compare COMMIT` instead measures the headline ratios of this checkout and of another commit, in
alternating runs of this checkout's benchmarks and with the same dependencies. The exit status is
then 1 after a clear regression, or if fewer than three rounds were completed. `--only` selects
ratios, so that three rounds fit on a slow machine.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from benchlib import machine, regressions

BENCH_DIR = Path(__file__).resolve().parent
PARTS: dict[str, tuple[str, ...]] = {
    "exact": ("exact.py", "--quick"),
    "audit": ("audit.py", "--audits", "4"),
    "kill_worker": ("recovery.py", "--event", "kill-worker", "--count", "6"),
    "kill_node": ("recovery.py", "--event", "kill-node", "--count", "3"),
    "silent_host": ("recovery.py", "--event", "silent-host", "--count", "2"),
    "freeze": ("recovery.py", "--event", "freeze", "--count", "3"),
    "drain": ("recovery.py", "--event", "drain", "--count", "3"),
    "all_killed": ("all_killed.py", "--kills", "2"),
    "disturbances": (
        "disturbances.py",
        "--only",
        "repeated-outages,data-outage,checkpoint-eio-kill,state-hang",
    ),
    "goodput": ("goodput.py", "--quick"),
    "state": ("state.py", "--scripts", "ema", "fsdp", "mlp"),
    "late_resume": ("late_resume.py",),
    "reporting": ("reporting.py",),
    "frameworks": (
        "frameworks.py",
        "--scripts",
        "trainer_ddp",
        "lightning_automatic",
        "accelerate_loop",
    ),
    "elastic": ("elastic.py", "--only", "ddp", "trainer", "stream"),
    "join": ("join.py", "--joins", "3"),
    "monitor": (
        "monitor.py",
        "--calm",
        "30",
        "--only",
        "worker-lost,worker-stuck,straggler,memory-low:growth",
    ),
    "stragglers": ("stragglers.py", "--healthy-seconds", "120"),
    "membership_sim": ("membership_sim.py", "--quick"),
    "heartbeats": ("heartbeats.py", "--workers", "1000", "--events", "10", "--seconds", "10"),
    "balance": ("balance.py", "--rounds", "1"),
    "allreduce": ("allreduce.py", "--workers", "2,4", "--rounds", "3"),
    "reduction": ("reduction.py", "--only", "allreduce,recovery", "--kills", "3"),
    "bf16_loss": ("bf16_loss.py", "--image", os.devnull),
    "throughput": ("throughput.py", "--quick"),
    "device": ("device.py",),
    "checkpoint": ("checkpoint.py", "--rounds", "1"),
    "lease": ("lease.py", "--shards", "2000", "--kills", "6"),
    "scale": ("scale.py",),
}
WITHIN = 900.0
"""Timeout in seconds for each benchmark."""


def run_benchmark(
    args: tuple[str, ...], source: Path = BENCH_DIR.parent, within: float = WITHIN
) -> tuple[Any, str]:
    """Run one benchmark.

    Returns its JSON report (None if it printed none) and an error message (empty on success).
    """
    command = [sys.executable, str(BENCH_DIR / args[0]), *args[1:], "--json"]
    env = os.environ | {"PYTHONPATH": str(source / "src")}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=env) as process:
        try:
            printed, _ = process.communicate(timeout=within)
        except subprocess.TimeoutExpired:
            process.terminate()  # SIGTERM lets the benchmark stop its own child processes.
            return None, f"timed out after {within:g} s"
    try:
        found = json.loads(printed)
    except ValueError:
        return None, f"printed no JSON report (exit status {process.returncode})"
    return found, "missed a target" if process.returncode else ""


def compare(commit: str, names: list[str], minutes: float) -> int:
    """Print the comparison with another commit, and return the exit status."""
    headlines = {name: regressions.HEADLINES[name] for name in names}

    def report_of(command: tuple[str, ...], source: Path, timeout: float) -> Any:
        report, problem = run_benchmark(command, source, timeout)
        print(
            f"--- {' '.join(command)} in {source}: {problem or 'done'}", file=sys.stderr, flush=True
        )
        return report

    with regressions.checked_out(BENCH_DIR.parent, commit) as other:
        sources = {"current": BENCH_DIR.parent, "other": other}
        ratios = regressions.compare(sources, headlines, report_of, 60 * minutes)
    missed = {
        name: why
        for name, sides in ratios.items()
        if (why := regressions.verdict(sides["current"], sides["other"]))
    }
    print(
        json.dumps(
            {"machine": machine.describe(), "other": commit, "ratios": ratios, "missed": missed},
            indent=2,
        )
    )
    return 1 if missed else 0


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--compare", metavar="COMMIT", help="compare the headline ratios with those of this commit"
    )
    parser.add_argument(
        "--only",
        nargs="+",
        choices=regressions.HEADLINES,
        help="the ratios to compare (default: all)",
    )
    parser.add_argument(
        "--minutes", type=float, default=30.0, help="the time limit of the comparison"
    )
    options = parser.parse_args()
    if options.only and not options.compare:
        parser.error("--only selects the ratios of a comparison, so it needs --compare")
    if options.compare:
        try:
            return compare(
                options.compare, options.only or list(regressions.HEADLINES), options.minutes
            )
        except subprocess.CalledProcessError as error:
            parser.error(
                f"failed to prepare {options.compare}, which must be a commit of this repository: "
                f"{error}"
            )
    document: dict[str, Any] = {"machine": machine.describe()}
    missed: dict[str, str] = {}
    for name, args in PARTS.items():
        print(f"--- {' '.join(args)}", file=sys.stderr, flush=True)
        document[name], problem = run_benchmark(args)
        if problem:
            missed[name] = problem
    document["missed"] = missed
    print(json.dumps(document, indent=2))
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
