"""Compares the headline ratios of this checkout with those of another commit.

See `run.py --compare`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import operator
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

MIN_ROUNDS, MAX_ROUNDS = 3, 5
TOLERANCE = 0.1
"""The relative loss of a median up to which a difference counts as noise."""


@dataclasses.dataclass(frozen=True)
class Headline:
    """A published ratio to a peer, for which a higher value is better."""

    command: tuple[str, ...]
    numerator: tuple[str, ...]  # The keys that lead to the value in the benchmark's JSON report.
    denominator: tuple[str, ...] = ()

    def read(self, report: Any) -> float | None:
        """Return the ratio, or None if the report lacks it."""
        try:
            value = float(functools.reduce(operator.getitem, self.numerator, report))
            return (
                value / functools.reduce(operator.getitem, self.denominator, report)
                if self.denominator
                else value
            )
        except (KeyError, TypeError, ZeroDivisionError):
            return None


HEADLINES = {
    "ring_throughput_vs_ddp": Headline(
        ("throughput.py", "--quick", "--rounds", "1"), ("ratio_vs_ddp", "2")
    ),
    "ring_recovery_vs_torchrun": Headline(
        ("recovery.py", "--systems", "reknit,torchrun", "--count", "5", "--peer-count", "1"),
        ("torchrun", "recover_s", "median"),
        ("reknit", "recover_s", "median"),
    ),
    "restart_recovery_vs_torchrun": Headline(
        (
            "recovery.py",
            "--systems",
            "reknit-restart,torchrun",
            "--parts",
            "side-effects",
            "--peer-count",
            "1",
        ),
        ("restart_mode", "side-effects", "torchrun", "recovery_s"),
        ("restart_mode", "side-effects", "reknit", "recovery_s"),
    ),
}


def verdict(current: Sequence[float | None], other: Sequence[float | None]) -> str:
    """Describe a clear regression or a lack of results. Otherwise, return an empty string.

    A regression is clear if every current round is worse than every other round, and the medians
    differ by more than `TOLERANCE`. With three rounds each, noise alone separates the rounds like
    that once in twenty comparisons.
    """
    ours, theirs = ([value for value in values if value is not None] for values in (current, other))
    if min(len(ours), len(theirs)) < MIN_ROUNDS:
        return (
            f"only {len(ours)} and {len(theirs)} rounds gave a result, but each side needs "
            f"{MIN_ROUNDS}"
        )
    now, before = statistics.median(ours), statistics.median(theirs)
    is_clear = max(ours) < min(theirs) and now < (1 - TOLERANCE) * before
    return f"the median fell from {before:.3g} to {now:.3g}" if is_clear else ""


@contextlib.contextmanager
def checked_out(repository: Path, commit: str) -> Iterator[Path]:
    """Yield a temporary copy of a commit.

    Raises `subprocess.CalledProcessError` if it does not exist.
    """
    archive = subprocess.run(
        ["git", "-C", repository, "archive", commit], check=True, stdout=subprocess.PIPE
    ).stdout
    with tempfile.TemporaryDirectory(prefix="bench-") as directory:
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
        subprocess.run(
            [sys.executable, "-m", "compileall", "-q", "src", "services", "worker"],
            cwd=directory,
            check=True,
        )
        yield Path(directory)


def compare(
    sources: Mapping[str, Path],
    headlines: Mapping[str, Headline],
    run: Callable[[tuple[str, ...], Path, float], Any],
    seconds: float,
) -> dict[str, dict[str, list[float | None]]]:
    """Measure the sources in alternating order, for as many rounds as fit into `seconds`.

    `run` receives a benchmark's command, the directory from which reknit is imported and a timeout,
    and returns the benchmark's report.
    """
    ratios: dict[str, dict[str, list[float | None]]] = {
        name: {side: [] for side in sources} for name in headlines
    }
    start = time.monotonic()
    for number in range(MAX_ROUNDS):
        if number and (time.monotonic() - start) / number * (number + 1) > seconds:
            break
        for name, headline in headlines.items():
            for side in reversed(list(sources)) if number % 2 else sources:
                remaining = start + seconds - time.monotonic()
                report = run(headline.command, sources[side], remaining) if remaining > 0 else None
                ratios[name][side].append(headline.read(report))
    return ratios
