"""Membership applies heartbeats in batches, so that the cost of one heartbeat does not grow with
the job.
"""

from __future__ import annotations

from reknit.bus.reducer_types import ReducerInput, Tick
from reknit.events import NodeHeartbeat
from reknit.services.membership.decide import HEARTBEAT_BATCH, decide
from reknit.services.membership.local_state import node_key
from reknit.services.membership.state import MembershipState


def test_observations_are_copied_once_per_batch() -> None:
    view, copies = MembershipState("job", "m0"), 0
    for number in range(1000):
        before = view.local
        view = decide(view, ReducerInput("job", NodeHeartbeat(node=f"n{number}"), 1.0)).state
        copies += view.local is not before
    assert copies == 1000 // HEARTBEAT_BATCH


def test_tick_applies_pending_heartbeats_with_their_times_of_receipt() -> None:
    view = decide(
        MembershipState("job", "m0"), ReducerInput("job", NodeHeartbeat(node="a"), 1.0)
    ).state
    view = decide(view, ReducerInput("job", Tick(), 1.1)).state
    assert view.local.liveness.heartbeat_windows[node_key("a")].last_received == 1.0
    assert view.pending_heartbeats == ()


def test_changed_reachability_report_is_applied_immediately() -> None:
    decision = decide(
        MembershipState("job", "m0"),
        ReducerInput("job", NodeHeartbeat(node="a", silent=("b",)), 1.0),
    )
    assert decision.state.local.liveness.reachability_reports == {"a": (1.0, ("b",), False)}
    assert decision.wake is not None
