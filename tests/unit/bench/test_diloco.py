"""Tests for the checks and the table of bench/diloco.py."""

from __future__ import annotations

from typing import Any

import pytest

import diloco
from benchlib import tables


def runs(**changes: Any) -> dict[str, list[dict[str, Any]]]:
    """Return runs that pass all checks, with changes to that of reknit."""
    sent = {"reknit": 40.0, "ddp": 400.0, "ddp_accumulated": 41.0, "torchft": 14.0}
    run = {"batches_per_sum": 1, "seconds": 9.0, "held_out_loss": 2.0, "weights": "a"}
    found = {system: [run | {"sent_mb": megabytes}] for system, megabytes in sent.items()}
    found["reknit"][0] |= {"evicted": [], **changes}
    return found


def test_good_runs_pass_and_have_one_row_per_system() -> None:
    assert diloco.misses(runs(), "a") == []
    report = {"mbit": 10, "batches_per_worker": 60, "torchft": "0.3.0", "runs": runs()}
    rows = list(tables.diloco(report))
    assert [row["Sent (MB)"] for row in rows] == ["40.0", "400.0", "41.0", "14.0"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"weights": "b"}, "hash b instead of a"),
        ({"evicted": ["n1-0"]}, "evicted: n1-0"),
        ({"sent_mb": 400.0}, "DDP only 400.0 MB"),
        ({"sent_mb": 20.0}, "DDP with accumulation 41.0 MB"),
    ],
)
def test_bad_run_is_reported(changes: dict[str, Any], message: str) -> None:
    assert message in diloco.misses(runs(**changes), "a")[0]
