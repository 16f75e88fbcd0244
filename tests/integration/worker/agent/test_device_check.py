"""The device check's subprocess, with a directory in place of sysfs."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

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
