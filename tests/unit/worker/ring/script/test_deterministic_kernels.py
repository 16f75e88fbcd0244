"""Tests for the decision whether workers must compute bitwise identical gradients."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch

from reknit.worker.ring.script.numerics import has_deterministic_kernels, numeric_contract


@pytest.fixture(autouse=True)
def _restore_flags() -> Iterator[None]:
    mode, benchmark = torch.get_deterministic_debug_mode(), torch.backends.cudnn.benchmark
    yield
    torch.set_deterministic_debug_mode(mode)
    torch.backends.cudnn.benchmark = benchmark


@pytest.mark.parametrize(
    ("devices", "mode", "benchmark", "expected"),
    [
        ("cpu", "default", True, True),
        ("meta", "default", False, False),
        ("cpu meta", "default", False, False),
        ("meta", "warn", False, False),
        ("meta", "error", True, False),
        ("meta", "error", False, True),
    ],
)
def test_kernels_are_deterministic_on_the_cpu_or_on_request(
    devices: str, mode: str, benchmark: bool, expected: bool
) -> None:
    """The meta device stands in for an accelerator. The mode "warn" is `warn_only=True`."""
    parameters = [torch.empty(1, device=device) for device in devices.split()]
    torch.set_deterministic_debug_mode(mode)
    torch.backends.cudnn.benchmark = benchmark
    assert has_deterministic_kernels(parameters) == expected


def test_contract_distinguishes_all_deterministic_modes() -> None:
    modes = []
    for mode in ("default", "warn", "error"):
        torch.set_deterministic_debug_mode(mode)
        modes.append(numeric_contract()["deterministic"])
    assert modes == ["False", "warn_only", "True"]


def test_contract_separates_the_device_type_from_its_model(monkeypatch: pytest.MonkeyPatch) -> None:
    class Backend:
        @staticmethod
        def get_device_name(_device: torch.device) -> str:
            return "Model 7"

    assert "device_model" not in numeric_contract([torch.empty(1)])
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("meta"))
    monkeypatch.setattr(torch, "get_device_module", lambda _device: Backend)
    contract = numeric_contract([torch.empty(1), torch.empty(1, device="meta")])
    assert (contract["device"], contract["device_model"]) == ("cpu+meta", "Model 7")


@pytest.mark.skipif(not hasattr(torch.backends.mkldnn, "matmul"), reason="needs fp32_precision")
def test_contract_accepts_a_precision_for_one_backend() -> None:
    matmul = torch.backends.mkldnn.matmul
    original = matmul.fp32_precision
    matmul.fp32_precision = "bf16"  # monkeypatch cannot undo this assignment.
    try:
        assert "bf16" in numeric_contract()["mkldnn_fp32"]
    finally:
        matmul.fp32_precision = original


@pytest.mark.parametrize("threads", [1, 2, 7])
def test_contract_ignores_inter_op_threads(monkeypatch: pytest.MonkeyPatch, threads: int) -> None:
    expected = numeric_contract()
    monkeypatch.setattr(torch, "get_num_interop_threads", lambda: threads)
    assert numeric_contract() == expected
