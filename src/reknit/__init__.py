"""Elastic, fault-tolerant PyTorch training. Start a script with `reknit run`, and see `State` and `join`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .checkpoint.formats.state_dicts import load
    from .runtime.errors import ShardsFailed
    from .worker.data.file_cache.open_file import open as open  # noqa: A004
    from .worker.restart.resume.state import State
    from .worker.state.tracked import Values
    from .worker.training.accumulation_schedule import GradientNoise
    from .worker.training.lease_api import lease
    from .worker.training.ring_api import Ring, join
    from .worker.training.step_api import Step

__all__ = ["GradientNoise", "Ring", "ShardsFailed", "State", "Step", "Values", "join", "lease", "load"]
# not `open`: who imports all of it means the one that is built in
_HOMES = {
    "GradientNoise": "reknit.worker.training.accumulation_schedule",
    "join": "reknit.worker.training.ring_api",
    "lease": "reknit.worker.training.lease_api",
    "ShardsFailed": "reknit.runtime.errors",
    "load": "reknit.checkpoint.formats.state_dicts",
    "open": "reknit.worker.data.file_cache.open_file",
    "Ring": "reknit.worker.training.ring_api",
    "State": "reknit.worker.restart.resume.state",
    "Step": "reknit.worker.training.step_api",
    "Values": "reknit.worker.state.tracked",
}


def __getattr__(name: str) -> Any:
    # torch is imported when a script joins, not when the command line starts
    if name in _HOMES:
        import importlib  # noqa: PLC0415

        return getattr(importlib.import_module(_HOMES[name]), name)
    raise AttributeError(f"module 'reknit' has no attribute {name!r}")
