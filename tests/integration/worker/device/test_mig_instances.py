"""Ring workers on a partitioned GPU use different MIG instances."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

SCRIPT = """
import sys
import torch
from reknit.worker.device import selection

selection.hide_other_gpus(int(sys.argv[1]))
selection.make_current(int(sys.argv[1]))
print(torch.cuda.get_device_properties(torch.cuda.current_device()).pci_bus_id)
"""


@pytest.mark.gpu
@pytest.mark.emulated
@pytest.mark.slow
def test_worker_uses_the_instance_of_its_lease() -> None:
    env = os.environ | {"CUDA_VISIBLE_DEVICES": "MIG-1,MIG-3", "CUDA_EMULATOR_DEVICES": "4"}
    assert subprocess.check_output([sys.executable, "-c", SCRIPT, "1"], env=env, text=True) == "3\n"
