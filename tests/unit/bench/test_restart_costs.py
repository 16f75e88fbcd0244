"""Tests that the costs of a restart do not grow with nodes times ranks, or with the number of
restarts.
"""

from __future__ import annotations

import cProfile
import pickle

from benchlib.scale.synthetic_job import SyntheticJob


def test_events_and_function_calls_per_node_do_not_grow_with_the_job() -> None:
    events = {}
    calls = {}
    for nodes in (8, 16):
        job = SyntheticJob(nodes)
        with cProfile.Profile() as profile:
            job.restart()
        events[nodes] = job.sent_events / nodes
        calls[nodes] = sum(entry.callcount for entry in profile.getstats()) / nodes
    assert events[16] == events[8]
    assert calls[16] <= calls[8]


def test_membership_state_does_not_grow_with_restarts() -> None:
    job = SyntheticJob(2)
    sizes = []
    for _ in range(4):
        job.restart()
        sizes.append(len(pickle.dumps(job.states["membership"].log_state)))
    assert sizes[-1] < 1.05 * sizes[0]
