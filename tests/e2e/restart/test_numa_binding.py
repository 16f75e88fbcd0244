"""`--numa-binding` binds ranks and their standbys to the CPUs that torch selects."""

from __future__ import annotations

import inspect
import json
import os
import signal
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.numa import binding

from harness.processes import NUMA_QUERY_PROCESS
from harness.sandbox import Sandbox
from harness.waiting import until
from support.restart_jobs import READY

# Only the GPUs are simulated. torch reads the real topology of the machine.
SITE = f"""
import sys
if {NUMA_QUERY_PROCESS!r} in sys.orig_argv:
    import types, torch
    gpu = types.SimpleNamespace(pci_domain_id=0, pci_bus_id=0, pci_device_id=0)
    torch.cuda.device_count, torch.cuda.get_device_properties = lambda: 2, lambda _: gpu
"""
SCRIPT = """
import json, os, sys, time
preloaded = sorted({"torch", "pools"} & sys.modules.keys())
import pools
cpus = [pools.cpus, sorted(os.sched_getaffinity(0))]
seen = {"pid": os.getpid(), "preloaded": preloaded, "cpus": cpus}
name = f"{os.environ['TORCHELASTIC_RESTART_COUNT']}-{os.environ['RANK']}"
with open(name, "w") as file:
    json.dump(seen, file)
os.rename(name, f"seen-{name}")
time.sleep(1000 if name.startswith("0") else 0)
"""


def test_ranks_and_standbys_are_bound_before_their_imports(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    gpu = SimpleNamespace(pci_domain_id=0, pci_bus_id=0, pci_device_id=0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: gpu)
    cpus_of = binding._exclusive_get_logical_cpus_to_bind_to
    # torch 2.14 renamed `gpu_index` to `device_index`.
    (keyword,) = inspect.signature(cpus_of).parameters
    try:
        expected = [sorted(cpus_of(**{keyword: index})) for index in range(2)]
    except (OSError, RuntimeError) as error:
        pytest.skip(f"needs two cores and a PCI device 0: {error}")
    (installed := sandbox.directory / "site-packages").mkdir()
    (installed / "sitecustomize.py").write_text(SITE)
    (installed / "pools.py").write_text("import os; cpus = sorted(os.sched_getaffinity(0))")
    sandbox.env["PYTHONPATH"] = f"{installed}:{os.environ.get('PYTHONPATH', '')}"

    def ranks(attempt: int) -> list[dict[str, Any]]:
        files = [sandbox.directory / f"seen-{attempt}-{rank}" for rank in range(2)]
        until(lambda: all(file.exists() for file in files), "both ranks")
        return [json.loads(file.read_text()) for file in files]

    job = sandbox.start(
        "run",
        "--max-restarts=1",
        "--nproc-per-node=2",
        "--numa-binding=exclusive",
        str(sandbox.script("x.py", SCRIPT)),
    )
    job.until(READY)
    os.kill(ranks(0)[0]["pid"], signal.SIGKILL)
    assert job.wait() == 0, job.shown
    for attempt, preloaded in enumerate([[], ["pools"]]):
        assert [(one["preloaded"], one["cpus"]) for one in ranks(attempt)] == [
            (preloaded, [c, c]) for c in expected
        ]


def test_job_fails_with_the_cause_when_no_gpu_is_visible(sandbox: Sandbox) -> None:
    sandbox.env["CUDA_VISIBLE_DEVICES"] = ""
    job = sandbox.call("run", "--numa-binding=node", str(sandbox.script("x.py", "")), code=None)
    assert job.wait() != 0
    assert "no CUDA device is visible" in job.shown
    sandbox.assert_no_processes()
