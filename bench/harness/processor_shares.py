"""Limits processes to a fraction of a CPU core with cgroups, to simulate machines of different speeds.

A process joins a cgroup by writing its PID to `cgroup.procs` in the cgroup's directory. This
requires root and a writable `cpu` controller (cgroup v1 or v2).
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

PERIOD = 10_000
"""The CPU quota period in microseconds.

It is shorter than the default of 100 ms, to avoid long throttling pauses.
"""
_ROOTS = (Path("/sys/fs/cgroup/cpu"), Path("/sys/fs/cgroup"))


class NoControlGroups(Exception):
    """Raised if cgroups with CPU limits cannot be created on this machine."""


@contextlib.contextmanager
def cpu_limits(shares: Sequence[float]) -> Iterator[list[Path]]:
    """Create one cgroup for each CPU limit (in cores), yield their directories, and remove them afterward.

    Raises:
        NoControlGroups: If a cgroup cannot be created.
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
                raise NoControlGroups(
                    f"failed to create a cgroup with a CPU limit: {error}"
                ) from error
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
    for _ in range(100):  # A killed process stays in the cgroup until it is reaped.
        try:
            group.rmdir()
        except OSError:
            time.sleep(0.05)
        else:
            return
