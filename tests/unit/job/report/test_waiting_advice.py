"""Tests the advice about the time that a job has waited for nodes."""

from __future__ import annotations

from reknit.job.report.advice import advise


def test_time_in_the_queue_does_not_hide_the_wait_after_a_failure() -> None:
    report = {
        "mode": "restart",
        "wall_seconds": 1000.0,
        "seconds_without_nodes": 500.0,
        "has_lost_events": False,
        "goodput_is_upper_bound": False,
        "nodes": [],
        "phases": [{"phase": "saving", "share": None}],
    }
    incidents = [
        {
            "kind": kind,
            "resume": None,
            "phases": [{"phase": "waiting_for_nodes", "seconds": seconds}],
        }
        for kind, seconds in [("preemption", 500.0), ("failure", 100.0)]
    ]
    (advice,) = advise(report, incidents, node_count=2, queued_seconds={"preemption": 500.0})
    assert advice.startswith("After failures, the job waited")
