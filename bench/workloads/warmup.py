"""Slows a script down while reknit's standbys import, which they do at a low CPU priority."""

import time
from pathlib import Path

WARMUP_FILE = "warming-up"


def leave_cpu_to_standbys(seconds=0.25):
    """Sleep if the benchmark has not removed `WARMUP_FILE` yet."""
    if Path(WARMUP_FILE).exists():
        time.sleep(seconds)
