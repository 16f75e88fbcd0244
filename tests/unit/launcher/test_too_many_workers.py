"""Tests for the warning about starting more workers than a machine has cores or memory for."""

from __future__ import annotations

import pytest

from reknit.launcher.preflight import oversubscription_warning

_GIB = 2**30


@pytest.mark.parametrize(("workers", "cores"), [(1, 1), (2, 2), (8, 2), (64, 64)])
def test_no_warning_when_workers_fit(workers: int, cores: int) -> None:
    assert not oversubscription_warning(workers, cores, 64 * _GIB)


def test_warning_when_cores_are_oversubscribed() -> None:
    warning = oversubscription_warning(500, 2, 64 * _GIB)
    assert warning.startswith(
        "500 workers on 2 cores need about 19.5 GiB of memory without a model, and 64.0 GiB"
    )
    assert "--nproc-per-node auto" in warning


def test_warning_when_memory_is_insufficient() -> None:
    warning = oversubscription_warning(4, 8, 100 * 2**20)
    assert "160.0 MiB of memory without a model, and 100.0 MiB is available" in warning
    assert "share cores" not in warning


def test_unknown_memory_size_is_not_reported() -> None:
    assert not oversubscription_warning(8, 2, 0)
    assert "available" not in oversubscription_warning(9, 2, 0)
