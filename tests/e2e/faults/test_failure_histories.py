"""Ring mode computes the same weights for every history of failures. The histories are those of `bench/exact.py`."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

EXACT = Path(__file__).parents[3] / "bench" / "exact.py"


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("option", ["--quick", "--noise"])
def test_final_weights_are_bitwise_identical_for_all_histories(option: str) -> None:
    done = subprocess.run([sys.executable, EXACT, option, "--json"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["distinct_hashes"] == 1
