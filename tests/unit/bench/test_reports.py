"""Tests that the reports of the benchmarks show missed targets and missing measurements."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

import recovery
import reduction
from benchlib.scale.cost import Cost


@pytest.mark.parametrize(("value", "met"), [(4, True), (4.01, False), (math.nan, False)])
def test_cost_is_met_up_to_its_target(value: float, met: bool) -> None:
    expected = {"cost": "Files", "value": value, "target": 4, "met": met, "extrapolated": False}
    assert Cost("Files", value, 4).row() == expected


def test_training_jobs_are_compared_with_ddp_of_same_round() -> None:
    section = reduction.summarize_training(
        {"ddp": [1.0, 4.0], "servers": [2.0, 4.0]}, {"servers": ["a", "a"]}
    )
    assert section["ratios_by_round"] == {"servers": [0.5, 1.0]}
    assert reduction.misses({"mbit": 200, "training": section})


@pytest.mark.parametrize(("ratio", "is_miss"), [(1.29, True), (1.3, False)])
def test_slow_links_have_a_higher_target(ratio: float, is_miss: bool) -> None:
    section = reduction.summarize_training({"ddp": [ratio], "servers": [1.0]}, {"servers": ["a"]})
    assert bool(reduction.misses({"mbit": 50, "training": section})) == is_miss


def test_bf16_is_compared_with_the_compression_of_ddp() -> None:
    seconds = {"ddp": [4.0], "ddp_fp16": [2.0], "servers_bf16": [1.0]}
    section = reduction.summarize_training(seconds, {"servers_bf16": ["a"]})
    assert section["ratios_vs_ddp"] == {"servers_bf16": 2.0}


@pytest.mark.parametrize(("job", "is_miss"), [("servers", True), ("servers_bf16", False)])
def test_only_bf16_may_change_final_hash(job: str, is_miss: bool) -> None:
    section = reduction.summarize_training(
        {"ddp": [2.0], "ddp_fp16": [1.0], "ring": [1.0], job: [1.0]}, {"ring": ["a"], job: ["b"]}
    )
    assert bool(reduction.misses({"mbit": 200, "training": section})) == is_miss


@pytest.mark.parametrize("peer", ["torchft", "ft_launcher"])
def test_peer_is_skipped_when_its_interpreter_is_missing(peer: str, tmp_path: Path) -> None:
    options = recovery.Options("kill-worker", interpreters={peer: tmp_path / "python"})
    assert str(tmp_path) in recovery.prepare(peer, options)["skipped"]
