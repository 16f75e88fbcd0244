"""Tests for the evaluation of the records of a whole job."""

from __future__ import annotations

import pytest

import whole_job
from benchlib import tables

# The lines of different processes need not be in the order of their times.
RECORDS = """\
104.0 1 training start
104.5 1 training load-train
105.5 2 training step-1
105.0 1 training step-1
105.2 2 training load-train
106.0 1 training load-train
107.0 1 training step-9
108.0 1 training step-10
109.0 1 training load-eval
116.0 2 after start
115.0 1 after start
117.0 1 after load-test
118.0 2 after end
117.5 1 after end
"""
BASELINE = whole_job.summarize(RECORDS, started_at=100.0, ended_at=120.0)


def result(case, **changes):
    return {"case": case, "title": case, "torchrun": BASELINE, "reknit": BASELINE | changes}


def test_phases_add_up_to_the_command_and_work_counts_from_the_first_step():
    assert BASELINE == {
        "steps": 10,
        "loaded_samples": 2,
        "start_s": 5.0,
        "training_s": 10.0,
        "after_training_s": 3.0,
        "exit_s": 2.0,
        "command_s": 20.0,
    }


@pytest.mark.parametrize(
    ("case", "changes", "expected"),
    [
        ("ring", {"training_s": 11.0, "loaded_samples": 2.3}, []),
        ("ring", {"start_s": 50.0, "after_training_s": 30.0, "command_s": 92.0}, []),
        ("ring", {"training_s": 11.1}, ["ring: 1.110 of torchrun's time in train() exceeds 1.1"]),
        ("ring", {"loaded_samples": 3}, ["ring: 1.500 of torchrun's loaded samples exceeds 1.15"]),
        ("restart", {"steps": 9}, ["restart: 9 steps instead of 10"]),
        (
            "large",
            {"training_s": 10.5},
            ["large: 1.050 of torchrun's time in train() exceeds 1.03"],
        ),
    ],
)
def test_only_steps_training_time_and_loaded_samples_are_judged(case, changes, expected):
    assert whole_job.misses([result(case, **changes)]) == expected


def test_table_shows_each_phase_beside_torchrun():
    cases = [result("hosts", after_training_s=12.0) | {"round_trip_ms": 2.14}]
    [row] = tables.whole_job({"cases": cases})
    assert row["reknit / torchrun"] == "hosts, with a round trip of 2.1 ms"
    assert row["After `train()`"] == "4.00"
    assert row["Loaded samples"] == "1.00"
