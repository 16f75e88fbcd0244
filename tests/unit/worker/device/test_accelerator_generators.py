"""Tests that the generators of any accelerator are seeded and restored."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch

from reknit.worker.device.generators import preserve_rng, seed_all


class SeedOnlyModule:
    """The module of an accelerator with two devices, whose generators can be seeded but not
    read.
    """

    def __init__(self) -> None:
        self.states = [0, 1]

    def device_count(self) -> int:
        return len(self.states)

    def manual_seed_all(self, seed: int) -> None:
        self.states = [seed] * len(self.states)


class FullModule(SeedOnlyModule):
    """The module of an accelerator that is initialized when the state of a generator is read, like
    CUDA.
    """

    initialized = False

    def is_initialized(self) -> bool:
        return self.initialized

    def get_rng_state(self, index: int) -> int:
        self.initialized = True
        return self.states[index]

    def set_rng_state(self, state: int, index: int) -> None:
        self.states[index] = state


Install = Callable[[SeedOnlyModule], None]


@pytest.fixture
def install(monkeypatch: pytest.MonkeyPatch) -> Install:
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("xpu"))
    return lambda module: monkeypatch.setattr(torch, "get_device_module", lambda _: module)


def test_preserve_rng_restores_generators_of_all_devices(install: Install) -> None:
    install(module := FullModule())
    module.initialized = True
    with preserve_rng():
        seed_all(7)
        assert module.states == [7, 7]
    assert module.states == [0, 1]


def test_preserve_rng_does_not_initialize_accelerator(install: Install) -> None:
    install(module := FullModule())
    with preserve_rng():
        seed_all(7)
    assert not module.initialized


def test_accelerator_is_seeded_when_its_generators_cannot_be_read(install: Install) -> None:
    install(module := SeedOnlyModule())
    with preserve_rng():
        seed_all(7)
        assert module.states == [7, 7]
