"""Tests seeding on the fake device.

It runs in a subprocess, because the device cannot be unregistered.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from support.documentation import ROOT

SCRIPT = """
import torch
from reknit.worker.device.generators import preserve_rng, seed_all

seed_all(1)  # A worker is seeded before its script registers the device.
import support.fake_device

seeds = []
torch.fake.manual_seed_all = seeds.append
with preserve_rng():
    seed_all(3)
assert seeds == [3], seeds
"""


@pytest.mark.slow
def test_fake_device_is_seeded_when_it_is_registered_late() -> None:
    subprocess.run([sys.executable, "-c", SCRIPT], cwd=ROOT / "tests", check=True)
