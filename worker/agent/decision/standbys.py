"""Decides which workers get a standby process, and whether the node has the memory for them."""

from __future__ import annotations

from .state import AgentState

_RESERVE = 0.05
"""The share of the node's memory that must stay free. Standbys start only with twice as much."""


def needs_standby(state: AgentState, worker: str) -> bool:
    """Return whether a worker is expected to run again with the same role.

    The idle processes of a spare node have no role.
    """
    record = state.record(worker)
    if record is None or not record.wanted:
        return False
    if state.training_mode == "ring":
        return record.is_living_or_scheduled
    is_idle_on_spare = state.is_spare and record.phase == "alive"
    return not is_idle_on_spare


def has_memory_for(free_bytes: int, total_bytes: int, needed_bytes: int) -> bool:
    """Return whether standbys that need ``needed_bytes`` may start."""
    return free_bytes - needed_bytes >= 2 * _RESERVE * total_bytes


def is_memory_low(free_bytes: int, total_bytes: int) -> bool:
    """Return whether running standbys must stop."""
    return free_bytes < _RESERVE * total_bytes
