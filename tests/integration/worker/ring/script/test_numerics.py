"""The numeric contract records the settings that change the bits of a gradient."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
import torch

from reknit.worker.ring.script.numerics import numeric_contract


@pytest.mark.slow
def test_contract_records_the_instruction_set() -> None:
    code = (
        "import json, torch; torch.set_num_threads(1)\n"
        "from reknit.worker.ring.script.numerics import numeric_contract\n"
        "print(json.dumps(numeric_contract()))"
    )
    env = os.environ | {"ATEN_CPU_CAPABILITY": "default", "ONEDNN_MAX_CPU_ISA": "SSE41"}
    done = subprocess.run(
        [sys.executable, "-c", code],
        env=env,
        check=True,
        capture_output=True,
        text=True,
        timeout=300,
    )
    theirs = json.loads(done.stdout)
    mine = numeric_contract()
    assert mine["cpu_capability"] != "DEFAULT", (
        "this CPU has no optional instruction set to disable"
    )
    different = {name for name in mine.keys() | theirs.keys() if mine.get(name) != theirs.get(name)}
    assert different == {"cpu_capability", "env.ATEN_CPU_CAPABILITY", "env.ONEDNN_MAX_CPU_ISA"}


def test_contract_records_settings_that_affect_results(monkeypatch: pytest.MonkeyPatch) -> None:
    model = torch.nn.Conv2d(3, 4, 3)
    plain = numeric_contract(model.parameters())
    assert plain["torch"] == torch.__version__
    assert plain["device"] == "cpu"

    def changed() -> set[str]:
        now = numeric_contract(model.parameters())
        return {name for name in now.keys() | plain.keys() if now.get(name) != plain.get(name)}

    assert changed() == set()
    torch.use_deterministic_algorithms(mode=True)
    try:
        assert changed() == {"deterministic"}
    finally:
        torch.use_deterministic_algorithms(mode=False)
    torch._C._set_mkldnn_enabled(False)
    try:
        assert changed() == {"mkldnn"}
    finally:
        torch._C._set_mkldnn_enabled(True)
    if torch.set_flush_denormal(True):
        try:
            assert changed() == {"flush_denormal"}
        finally:
            torch.set_flush_denormal(False)
    monkeypatch.setenv("MKL_CBWR", "COMPATIBLE")
    assert changed() == {"env.MKL_CBWR"}
    monkeypatch.undo()
    model.to(memory_format=torch.channels_last)
    assert changed() == {"memory_format"}
    model.to(memory_format=torch.contiguous_format)
    assert changed() == set()
    # Test this last, because PyTorch does not fully undo the setting.
    torch.set_float32_matmul_precision("medium")
    try:
        assert "matmul_precision" in changed()
    finally:
        torch.set_float32_matmul_precision("highest")
