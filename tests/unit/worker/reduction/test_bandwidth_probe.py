"""Tests for the measurement of bandwidths."""

from __future__ import annotations

from reknit.worker.reduction import bandwidth_probe


def test_measure_returns_none_when_only_the_repeated_probe_fails() -> None:
    sizes: list[int] = []

    def probe(size: int) -> bool:
        sizes.append(size)
        return sizes.count(size) == 1

    assert bandwidth_probe.measure(probe, lambda seconds, _: [seconds]) is None
