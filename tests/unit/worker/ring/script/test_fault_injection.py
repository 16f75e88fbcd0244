"""Tests that fault injection flips exactly the requested bit, at the requested time, and only if
allowed.
"""

from __future__ import annotations

import random
import threading
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from reknit.events import ChaosRequested
from reknit.worker.ring.gradients.layout import Section, Shape
from reknit.worker.ring.script.fault_injection import FaultInjector
from reknit.worker.ring.tracked import Tracked


class Harness:
    """A model, its optimizer after one step, and a fault injector for both."""

    def __init__(self, *, allowed: bool = True) -> None:
        torch.manual_seed(0)
        self.model = torch.nn.Linear(5, 3)
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.model(torch.randn(4, 5)).square().sum().backward()
        self.optimizer.step()
        self.chaos = FaultInjector(
            Mock(worker="w", chaos=allowed), Tracked(model=self.model, optimizer=self.optimizer)
        )
        self.before = self.bits()

    def bits(self) -> dict[str, bytes]:
        held = dict(self.model.named_parameters())
        for name, parameter in self.model.named_parameters():
            held |= {f"{name}.{k}": v for k, v in self.optimizer.state[parameter].items()}
        return {name: tensor.detach().numpy().tobytes() for name, tensor in held.items()}

    def changed(self) -> dict[str, int]:
        """Return the number of flipped bits for each changed tensor."""
        count = {}
        for name, now in self.bits().items():
            bits = np.unpackbits(
                np.frombuffer(now, np.uint8) ^ np.frombuffer(self.before[name], np.uint8)
            ).sum()
            if bits:
                count[name] = int(bits)
        return count

    def request(self, worker: str = "w", **what: Any) -> None:
        self.chaos.on_event(ChaosRequested(worker=worker, fault="flip-bit", **what))


def as_result(gradient: np.ndarray) -> Any:
    size = len(gradient)
    return SimpleNamespace(
        total=SimpleNamespace(buffer=gradient, on_device=None),
        shape=Shape((Section("f4", 0, size, gradients=True),)),
    )


def test_weight_bit_is_flipped_immediately() -> None:
    harness = Harness()
    harness.request(bit=32 * 15 + 3)  # The first bias follows the 15 weights.
    assert harness.changed() == {"bias": 1}
    harness.request(bit=32 * 15 + 3)
    assert harness.changed() == {}
    harness.request()
    assert sum(harness.changed().values()) == 1


def test_moments_target_does_not_touch_weights_or_step_counts() -> None:
    for _ in range(20):
        harness = Harness()
        harness.request(target="moments")
        ((name, bits),) = harness.changed().items()
        assert bits == 1
        assert name.endswith(("exp_avg", "exp_avg_sq"))


def test_request_is_ignored_for_other_worker_or_without_allow_chaos(
    capfd: pytest.CaptureFixture[str],
) -> None:
    harness = Harness()
    harness.request("v")
    assert harness.changed() == {}
    harness = Harness(allowed=False)
    harness.request()
    harness.request(target="result")
    harness.request(at_step=0)
    harness.chaos.before_slot(5)
    result = np.zeros(16, np.uint8)
    harness.chaos.before_apply(5, as_result(result))
    assert not result.any()
    assert harness.changed() == {}
    assert "not started with --allow-chaos" in capfd.readouterr().err


def test_scheduled_fault_is_injected_at_or_after_its_step() -> None:
    harness = Harness()
    harness.request(at_step=7)
    for step, flipped in [(6, 0), (7, 1), (8, 1)]:
        running = set(threading.enumerate())
        harness.chaos.before_slot(step)
        for timer in set(threading.enumerate()) - running:
            timer.join()
        assert sum(harness.changed().values()) == flipped


def test_result_fault_is_injected_once() -> None:
    harness = Harness()
    result = np.zeros(16, np.uint8)
    harness.request(target="result", bit=9, at_step=3)
    harness.chaos.before_apply(2, as_result(result))
    assert not result.any()
    harness.chaos.before_apply(4, as_result(result))
    assert result.tolist() == [0, 2] + [0] * 14
    harness.chaos.before_apply(5, as_result(result))
    assert result.tolist() == [0, 2] + [0] * 14


def test_injection_does_not_change_global_rng_state() -> None:
    harness = Harness()
    random.seed(3)
    states = random.getstate(), np.random.get_state()[1].tolist(), torch.get_rng_state().tolist()
    for target in ("weights", "moments"):
        harness.request(target=target)
    assert (
        random.getstate(),
        np.random.get_state()[1].tolist(),
        torch.get_rng_state().tolist(),
    ) == states


def test_moments_target_warns_when_optimizer_has_no_state(
    capfd: pytest.CaptureFixture[str],
) -> None:
    model = torch.nn.Linear(2, 2)
    chaos = FaultInjector(
        Mock(worker="w", chaos=True),
        Tracked(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=0.1)),
    )
    chaos.on_event(ChaosRequested(worker="w", fault="flip-bit", target="moments"))
    assert "no bits to flip" in capfd.readouterr().err
