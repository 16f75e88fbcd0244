"""Tests for how long an agent in ring mode stays without a broker."""

from __future__ import annotations

from dataclasses import replace

import pytest

from reknit.worker.agent.decision.inputs import Ticked
from reknit.worker.agent.decision.shutdown import leave_if_stalled
from reknit.worker.agent.decision.state import AgentConfig, initial_state


@pytest.mark.parametrize(
    ("timeout", "connected", "last_step_at", "code"),
    [(20.0, False, 70, 69), (20.0, False, 90, 0), (20.0, True, 0, 0), (0.0, False, 0, 0)],
)
def test_agent_leaves_only_without_broker_and_steps(
    timeout: float, connected: bool, last_step_at: int, code: int
) -> None:
    state = initial_state(
        "n", "j", "r", 1, AgentConfig(grace=30.0, evict_grace=10.0, host="", pid=1)
    )
    state = replace(state, config=replace(state.config, join_timeout=timeout), phase="running")
    for now in range(100):
        state = leave_if_stalled(state, Ticked(now, {}, connected, min(now, last_step_at))).state
    assert (state.exit_code, state.phase) == (code, "draining" if code else "running")
