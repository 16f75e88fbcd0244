"""Runs the published benchmarks (`make bench`), and prints their tables.

The GPU, the disturbances, the soak test and Slurm only run if `--only` names them. `--store` writes
each result to bench/results, even if it misses a target, and updates the documentation. Store
results only on an idle machine. The exit status is 1 if a benchmark fails or misses a target.

`--compare COMMIT` instead measures the headline ratios of this checkout and of another commit in
alternation. Each side runs its own benchmark scripts, with the same dependencies. The exit status
is then 1 after a clear regression, or if fewer than three rounds were completed.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from benchlib import machine, published, regressions, tables
from benchlib.published import BENCHMARKS, ROOT


def run_benchmark(args: tuple[str, ...], source: Path, within: float) -> tuple[Any, str]:
    """Run one benchmark.

    Returns its JSON report (None if it printed none) and an error message (empty on success).
    """
    command = [sys.executable, str(source / "bench" / args[0]), *args[1:], "--json"]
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

    with regressions.checked_out(ROOT, commit) as other:
        sources = {"current": ROOT, "other": other}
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


def run_published(names: list[str], *, store: bool) -> int:
    """Run benchmarks with their published settings, and return the exit status."""
    reports = {}
    problems = {}
    for name in names:
        benchmark = BENCHMARKS[name]
        print(f"--- {benchmark.command}", file=sys.stderr, flush=True)
        description = machine.describe()
        report, problem = run_benchmark(tuple(benchmark.arguments.split()), ROOT, benchmark.timeout)
        if problem:
            problems[name] = problem
        if report is not None:
            reports[name] = report
            if store:
                published.store(name, report, description)
    for name, report in reports.items():
        print(f"{name}\n\n{tables.markdown(BENCHMARKS[name].table(report))}\n")
    for name, problem in problems.items():
        print(f"{name} {problem}", file=sys.stderr)
    if store:
        published.write_pages()
    return 1 if problems else 0


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    usual = [name for name, benchmark in BENCHMARKS.items() if not benchmark.is_long]
    ratios = list(regressions.HEADLINES)
    parser.add_argument(
        "--only", nargs="+", choices=BENCHMARKS, default=usual, help="the benchmarks to run"
    )
    action = parser.add_mutually_exclusive_group()
    action.add_argument(
        "--store", action="store_true", help="store the results, and update the page"
    )
    action.add_argument(
        "--page", action="store_true", help="only generate the page from the stored results"
    )
    action.add_argument(
        "--compare", metavar="COMMIT", help="compare the headline ratios with those of this commit"
    )
    parser.add_argument(
        "--ratios", nargs="+", choices=ratios, default=ratios, help="the ratios to compare"
    )
    parser.add_argument(
        "--minutes", type=float, default=30.0, help="the time limit of the comparison"
    )
    options = parser.parse_args()
    if options.page:
        published.write_pages()
        return 0
    if options.compare is None:
        return run_published(options.only, store=options.store)
    try:
        return compare(options.compare, options.ratios, options.minutes)
    except subprocess.CalledProcessError as error:
        parser.error(f"failed to check out the commit {options.compare}: {error}")


if __name__ == "__main__":
    sys.exit(main())
