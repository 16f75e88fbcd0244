"""Control groups that hold processes to parts of a core: a slow machine beside faster ones, on one machine.

A process enters by writing its number into `cgroup.procs` of a group's folder. Needs root, and a `cpu` controller that
may be written (version 1 or 2).
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

PERIOD = 10_000
"""Microseconds in which a group gets its part: shorter than the kernel's usual 100 ms, so that no worker stands still
for long."""
_ROOTS = (Path("/sys/fs/cgroup/cpu"), Path("/sys/fs/cgroup"))


class NoControlGroups(Exception):
    """None can be made here."""


@contextlib.contextmanager
def held_to(shares: Sequence[float]) -> Iterator[list[Path]]:
    """Make a group for each share of a core and remove them afterwards, when their processes have ended.

    Raises:
        NoControlGroups: why, in words.
    """
    root = next((root for root in _ROOTS if (root / "cgroup.procs").exists()), _ROOTS[-1])
    groups = [root / f"reknit-bench-{os.getpid()}-{number}" for number in range(len(shares))]
    made: list[Path] = []
    try:
        for group, share in zip(groups, shares, strict=True):
            try:
                group.mkdir()
                made.append(group)
                _limit(group, int(share * PERIOD))
            except OSError as error:
                raise NoControlGroups(f"no control group can be made for the processor: {error}") from error
        yield groups
    finally:
        for group in made:
            _remove(group)


def _limit(group: Path, quota: int) -> None:
    if (group / "cpu.cfs_quota_us").exists():
        (group / "cpu.cfs_period_us").write_text(str(PERIOD))
        (group / "cpu.cfs_quota_us").write_text(str(quota))
    else:
        (group / "cpu.max").write_text(f"{quota} {PERIOD}")


def _remove(group: Path) -> None:
    for _ in range(100):  # a process that was killed stays in it until it is reaped
        try:
            group.rmdir()
        except OSError:
            time.sleep(0.05)
        else:
            return
