"""Tests that a process group that was abandoned after a failure does not break forked data loader
workers.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import gc
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader
from reknit.worker.ring.transports.group import GroupTransport
from support.ring.gloo_group import GlooGroup, use_gloo

use_gloo()
GroupTransport([torch.zeros(1)])
gc.disable()
cycle = [GlooGroup(0, 1)]
cycle[0].connect(dist.HashStore())
cycle.append(cycle)
del cycle
options = {"num_workers": 1, "multiprocessing_context": "fork", "timeout": 60}
loader = DataLoader([7], worker_init_fn=lambda _: gc.collect(), **options)
assert list(loader) == [7]
"""


@pytest.mark.slow
def test_forked_loader_does_not_destroy_an_abandoned_group() -> None:
    subprocess.run([sys.executable, "-c", SCRIPT], check=True, cwd=Path(__file__).parents[4])
