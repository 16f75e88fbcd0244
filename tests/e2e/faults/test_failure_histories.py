"""Runs two histories of `bench/exact.py`: a single process, and three workers of which one kills
itself in a step.

The other histories with faults must inject them before the run ends, so they need an idle machine
(`make bench`).
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

EXACT = Path(__file__).parents[3] / "bench" / "exact.py"


def test_weights_are_bitwise_identical_for_all_histories_when_gradient_noise_sets_the_batch_size() -> (
    None
):
    histories = ("--only=alone", "--only=in mid-step")
    done = subprocess.run(
        [sys.executable, EXACT, "--noise", *histories, "--json"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert (report["histories"], report["distinct_hashes"]) == (2, 1)
