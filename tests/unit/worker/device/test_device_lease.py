"""Tests that a worker uses its leased device, on a machine with simulated GPUs."""

from __future__ import annotations

import os

import msgspec
import pytest
import torch

import reknit
from reknit.worker.device import selection

VISIBLE = "CUDA_VISIBLE_DEVICES"


class Gpus:
    """Four GPUs.

    Like CUDA's driver, it reads the visible devices once, and reports their number once
    initialized.
    """

    def __init__(self) -> None:
        self.current = 0
        self._driver_count = 0
        self._initialized = False

    def device_count(self) -> int:
        return (
            self._driver_count
            if self._initialized
            else len(os.environ.get(VISIBLE, "0,1,2,3").split(","))
        )

    def is_available(self) -> bool:
        self._driver_count = self._driver_count or self.device_count()
        return True

    def init(self) -> None:
        self._initialized = self.is_available()

    def is_initialized(self) -> bool:
        return self._initialized

    def set_device_index(self, index: int) -> None:
        self.init()
        assert index < self.device_count()
        self.current = index


@pytest.fixture
def gpus(monkeypatch: pytest.MonkeyPatch) -> Gpus:
    gpus = Gpus()
    # This makes monkeypatch undo the changes of the code under test.
    monkeypatch.setenv(VISIBLE, "")
    monkeypatch.delenv(VISIBLE)
    for name in ("device_count", "is_available", "init", "is_initialized"):
        monkeypatch.setattr(torch.cuda, name, getattr(gpus, name))
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "set_device_index", gpus.set_device_index)
    return gpus


def ring_device(lease: int) -> torch.device:
    with reknit.join() as ring:
        ring._session.context = msgspec.structs.replace(ring._session.context, device=lease)
        return ring.device


@pytest.mark.parametrize(("lease", "index"), [(0, 0), (3, 3), (5, 1)])
def test_leased_device_is_current_device_and_ring_device(
    gpus: Gpus, lease: int, index: int
) -> None:
    assert torch.cuda.is_available()
    selection.make_current(lease)
    assert gpus.current == index
    assert ring_device(lease) == torch.device("cuda", index)


def test_ring_device_is_cpu_when_there_is_no_accelerator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: None)
    selection.make_current(3)
    assert ring_device(3) == torch.device("cpu")


@pytest.mark.parametrize(
    ("visible", "lease", "expected"),
    [("", 2, "2"), ("", 5, "1"), ("5, 2,GPU-89", 1, "2"), ("5,GPU-89", 3, "GPU-89")],
)
def test_other_gpus_are_hidden_without_initializing_cuda(
    gpus: Gpus, visible: str, lease: int, expected: str
) -> None:
    if visible:
        os.environ[VISIBLE] = visible
    selection.hide_other_gpus(lease)
    selection.make_current(lease)
    assert os.environ[VISIBLE] == expected
    assert not gpus.is_initialized()
    assert ring_device(lease) == torch.device("cuda", 0)


@pytest.mark.parametrize(
    ("build", "backend", "variable"),
    [("hip", torch.cuda, "HIP_VISIBLE_DEVICES"), ("xpu", torch.xpu, "ZE_AFFINITY_MASK")],
)
def test_gpus_of_other_vendors_are_hidden(gpus, monkeypatch, build, backend, variable):
    monkeypatch.setattr(torch.version, build, "1")
    monkeypatch.setenv(variable, "4,6")
    monkeypatch.setattr(backend, "device_count", lambda: len(os.environ[variable].split(",")))
    selection.hide_other_gpus(1)
    assert os.environ[variable] == "6"


def test_device_is_ambiguous_only_while_several_workers_see_several_devices(gpus):
    gpu = torch.device("cuda", 0)
    assert selection.is_ambiguous(gpu, 2)
    assert not selection.is_ambiguous(gpu, 1)
    assert not selection.is_ambiguous(torch.device("cpu"), 2)
    selection.hide_other_gpus(1)
    assert not selection.is_ambiguous(gpu, 2)
