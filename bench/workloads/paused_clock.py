"""A clock for time-sliced scripts; see `ClockedContender` in benchlib/time_slicing.py."""

import mmap
import time
from pathlib import Path


def exclude_pauses_from_clock():
    """Make `time.monotonic` stand still while the benchmark has stopped this process."""
    with Path("paused").open("r+b") as file:
        paused = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")
    real = time.monotonic

    def monotonic():
        while True:
            before, now = paused[0], real()
            if before == paused[0]:
                return now - before

    time.monotonic = monotonic


def sleep_without_pauses(seconds):
    """Sleep by the clock of `exclude_pauses_from_clock`. `time.sleep` would elapse in a pause."""
    end = time.monotonic() + seconds
    while (remaining := end - time.monotonic()) > 0:
        time.sleep(remaining)
