"""Derives the state of a run from a list of events."""

from collections.abc import Iterable

from reknit.events import Logged
from reknit.job.run.lifecycle import RunState, apply_event


def run_state_of(log: Iterable[Logged]) -> RunState:
    """Return the state of a job's latest run from its `job` and `node` events, in log order."""
    run_state = RunState()
    for stored in log:
        run_state = apply_event(run_state, stored.event, stored.seq)
    return run_state
