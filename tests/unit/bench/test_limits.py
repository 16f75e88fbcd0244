"""Tests that the limits of the benchmarks accept typical results, and detect a regression."""

from __future__ import annotations

from typing import Any

import pytest

import checkpoint
import frameworks
import goodput
import heartbeats
import recovery
import state
from benchlib import restart_comparison

on_any_machine = pytest.mark.parametrize("slowness", [0.1, 10.0])


@pytest.mark.parametrize(
    ("ratio", "noise", "misses"),
    [(0.99, 1.0, 0), (0.988, 1.0, 1), (0.988, 0.997, 0), (0.988, 1.003, 0), (0.97, 1.2, 1)],
)
def test_only_small_noise_excuses_a_stable_job(ratio: float, noise: float, misses: int) -> None:
    stable = {"throughput_vs_torchrun": ratio, "torchrun_vs_torchrun": noise}
    assert len(state.missed_targets({"script": "idle", "stable": stable})) == misses


@pytest.mark.parametrize(("ratio", "overhead", "is_miss"), [(0.9, 0.03, False), (0.8, 0.04, True)])
def test_throughput_detects_a_doubled_loss(ratio: float, overhead: float, is_miss: bool) -> None:
    row = {"throughput_vs_torchrun": ratio, "throughput_rounds": [ratio], "overhead": overhead}
    assert len(state.missed_targets(row | {"script": "mlp"})) == 2 * is_miss
    assert any(frameworks.missed_targets(row | {"script": "lightning_automatic"})) == is_miss


@on_any_machine
@pytest.mark.parametrize(("median", "worst", "misses"), [(2, 3, 0), (3, 3, 1), (2, 8, 1)])
def test_recovery_is_limited_in_steps(
    slowness: float, median: int, worst: int, misses: int
) -> None:
    step = 0.06 * slowness
    results = {
        "recover_s": {"median": median * step, "max": worst * step},
        "unrecovered": 0,
        "steps_lost": {"max": 0},
        "pids_kept": True,
    }
    report = {"reknit": results, "details": {"reknit": [{"step_s": step}]}}
    assert len(recovery.misses("kill-worker", report)) == misses


@on_any_machine
@pytest.mark.parametrize(("service_ms", "size", "misses"), [(60, 80, 0), (120, 80, 1), (60, 99, 1)])
def test_delivery_detects_a_slower_service_or_a_larger_membership(
    slowness: float, service_ms: int, size: int, misses: int
) -> None:
    event = {"stages_ms": (0, slowness * service_ms, 0), "p99_ms": slowness * (service_ms + 140)}
    report = {"events": [event], "workers": 1000, "world_bytes": 1000 * size}
    assert len(heartbeats.misses(report)) == misses


@on_any_machine
@pytest.mark.parametrize(("factor", "misses"), [(1, 0), (2, 2)])
def test_restart_mode_is_limited_by_torchrun(slowness: float, factor: int, misses: int) -> None:
    def part(name: str, ratio: float) -> dict[str, Any]:
        return {"reknit": {name: factor * ratio * slowness}, "torchrun": {name: slowness}}

    ratios = restart_comparison.MAX_RATIOS
    report = {
        "plain": part("background_cpu_percent", 6.0) | {"ratios": ratios},
        "compiled": part("recovery_s", 0.3),
    }
    assert len(restart_comparison.misses(report)) == misses


@pytest.mark.parametrize(("seconds", "misses"), [(1.5, 0), (2.0, 1)])
def test_restore_detects_a_second_pass(seconds: float, misses: int) -> None:
    report = {
        "reknit_restart": {"stall_ms": 0, "restore_s": seconds},
        "dcp": {"stall_ms": 1, "restore_s": 1.0},
    }
    assert len(checkpoint.misses(report)) == misses


@pytest.mark.parametrize(
    ("changed", "misses"),
    [({}, 0), ({"reknit": 0.68}, 2), ({"reknit-restart": 0.6}, 2), ({"torchrun": 0.6}, 2)],
)
def test_goodput_is_limited_by_the_peers(changed: dict[str, float], misses: int) -> None:
    shares = {"reknit": 0.78, "reknit-restart": 0.66, "torchrun": 0.35, "torchft": 0.83} | changed
    systems = {
        name: {"goodput": share, "useful_samples_per_s": 250 * share}
        for name, share in shares.items()
    }
    assert len(goodput.misses(systems)) == misses
