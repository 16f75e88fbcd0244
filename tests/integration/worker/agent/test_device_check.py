"""The device check's subprocess, with a directory in place of sysfs."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace

import pynvml
import pytest

from reknit.worker.agent import device_check
from reknit.worker.agent.device_check import Devices
from reknit.worker.agent.health import DeviceCheck

ACTIVE, DOWN = "4: ACTIVE\n", "1: DOWN\n"


@pytest.fixture(autouse=True)
def _hide_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")


def add_port(sysfs: Path, adapter: str, state: str) -> Path:
    file = sysfs / adapter / "ports/1/state"
    file.parent.mkdir(parents=True)
    file.write_text(state)
    return file


def test_node_without_active_devices_has_no_check(tmp_path: Path) -> None:
    add_port(tmp_path, "unused", DOWN)
    assert not Devices(tmp_path).exist


@pytest.mark.slow
async def test_port_fails_only_if_it_was_active_and_stays_down(tmp_path: Path) -> None:
    add_port(tmp_path, "unused", DOWN)
    broken, flapping = (add_port(tmp_path, name, ACTIVE) for name in ("broken", "flapping"))
    check = DeviceCheck(Devices(tmp_path))
    broken.write_text(DOWN)
    flapping.write_text(DOWN)
    assert await check.find_fault(1, ports=False) is None
    asyncio.get_running_loop().call_later(3, flapping.write_text, ACTIVE)
    assert await check.find_fault(1, ports=True) == f"an InfiniBand port is down: {broken.parent}"


async def test_check_passes_when_it_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(device_check, "TIMEOUT", 0.2)
    port = add_port(tmp_path, "blocked", ACTIVE)
    check = DeviceCheck(Devices(tmp_path))
    port.unlink()
    os.mkfifo(port)
    assert await check.find_fault(1, ports=True) is None


@pytest.mark.parametrize(
    ("gpus", "has_answered", "fault"),
    [
        ("0", False, None),
        ("0", True, "GPU 0: Unknown Error"),
        ("01", False, "GPU 0: Unknown Error"),
    ],
)
def test_unknown_error_fails_only_if_nvml_is_known_to_work(
    monkeypatch: pytest.MonkeyPatch, gpus: str, has_answered: bool, fault: str | None
) -> None:
    def handle_of(index: int) -> int:
        if index == 0:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_UNKNOWN)
        return index

    unsupported = SimpleNamespace(nvmlReturn=pynvml.NVML_ERROR_NOT_SUPPORTED)
    monkeypatch.setattr(pynvml, "nvmlInit", lambda: None)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetHandleByIndex", handle_of)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetUUID", str)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetMemoryInfo", str)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetFieldValues", lambda *_: [unsupported])
    monkeypatch.setattr(pynvml, "nvmlDeviceGetRemappedRows", lambda _: (0, 0, 0, 0))
    assert device_check._gpu_fault(gpus, has_answered=has_answered) == fault


def request_action(monkeypatch, action, models=("A100", "A100")):
    """Make NVML's GPU 0 request a recovery action."""

    def fields(handle, _query):
        value = SimpleNamespace(uiVal=action if handle == 0 else 0)
        return [SimpleNamespace(nvmlReturn=pynvml.NVML_SUCCESS, value=value)]

    monkeypatch.setattr(pynvml, "nvmlInit", lambda: None)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetCount", lambda: len(models))
    monkeypatch.setattr(pynvml, "nvmlDeviceGetHandleByIndex", int)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetName", models.__getitem__)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetUUID", str)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetMemoryInfo", str)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetFieldValues", fields)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetRemappedRows", lambda _: (0, 0, 0, 0))


@pytest.mark.parametrize("name", [name for name in vars(pynvml) if "_GPU_RECOVERY_ACTION_" in name])
def test_only_immediate_reset_or_reboot_fails(monkeypatch, name):
    request_action(monkeypatch, getattr(pynvml, name))
    is_fatal = name.endswith(("RESET", "REBOOT")) and "DRAIN" not in name
    assert bool(device_check._gpu_fault(["0"])) == is_fatal


@pytest.mark.parametrize("rejects_query", [False, True])
@pytest.mark.parametrize(
    ("rows", "fails"),
    [((3, 1, 0, 0), False), ((0, 1, 1, 0), False), ((0, 9, 0, 1), True), (None, False)],
    ids=["remapped", "pending", "failed", "unsupported"],
)
def test_failed_row_remapping_fails_with_a_driver_that_has_no_recovery_action(
    monkeypatch, rejects_query, rows, fails
):
    def fields(*_):
        if rejects_query:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_INVALID_ARGUMENT)
        return [SimpleNamespace(nvmlReturn=pynvml.NVML_ERROR_NOT_SUPPORTED)]

    def remapped_rows(_handle):
        if rows is None:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_SUPPORTED)
        return rows

    request_action(monkeypatch, 0)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetFieldValues", fields)
    monkeypatch.setattr(pynvml, "nvmlDeviceGetRemappedRows", remapped_rows)
    assert bool(device_check._gpu_fault(["0"])) == fails


@pytest.mark.gpu(1)
def test_healthy_gpu_answers_and_passes(capsys):
    assert device_check._gpu_fault(["0"]) is None
    assert device_check.ANSWER_LINE in capsys.readouterr().out


@pytest.mark.parametrize(
    ("order", "gpus", "fails"),
    [("FASTEST_FIRST", "0", False), ("FASTEST_FIRST", "01", True), ("PCI_BUS_ID", "0", True)],
)
def test_fault_counts_only_if_gpu_belongs_to_the_job(monkeypatch, order, gpus, fails):
    monkeypatch.setenv("CUDA_DEVICE_ORDER", order)
    request_action(monkeypatch, pynvml.NVML_GPU_RECOVERY_ACTION_GPU_RESET, ("T400", "A100"))
    assert bool(device_check._gpu_fault(gpus)) == fails
